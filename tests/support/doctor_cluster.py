"""A fake Slurm for `launcher doctor`, with output recorded from real clusters."""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from launcher.config.settings import Settings
from launcher.preflight.checks import PreflightResult
from launcher.slurm.commands import Slurm
from launcher.tools import doctor, probe
from launcher.tools.check_result import CheckResult
from tests.support.fake_commands import FakeRun

ENDED = "77|77|N/A|COMPLETED|worker-0|2026-11-20T15:00:00|(null)|main|None\n"
PENDING = "77|77|N/A|PENDING||N/A|(null)|main|{}\n"
#: The facts of a healthy node, for Llama 3.1 8B.
NODE: dict[str, Any] = {
    "node": "worker-0", "unreachable": "", "has_ipv6": True, "no_interface": [], "address": "10.0.0.5",
    "torch": "2.13.0+cu130", "gpus": 8, "parameters": 8_030_261_248,
    "checkpoints": 4, "free_bytes": 10**12,
}  # fmt: skip
MEASURED: dict[str, Any] = {
    "ranks": 16,
    "bytes_per_second": {"nccl": 3.2e10, "gloo": 9e8},
    "heal_bytes_per_second": 2e9,
    "heal_transport": "NCCL",
}
TRAINING = PreflightResult(
    steps=20_000,
    tokens_per_step=524_288,
    samples_per_step=64,
    micro_batches=8,
    parameters=NODE["parameters"],
    typical_tokens_per_second=6000.0,
)


class FakeCluster(FakeRun):
    """Fake Slurm commands whose job writes ``text`` as its output, or no output if that is None."""

    def __init__(self, text: str | None, job: str = ENDED) -> None:
        super().__init__()
        self.on("scontrol", "--oneliner", "--all", "show", out="PartitionName=main Default=YES MaxTime=UNLIMITED")
        self.on("scontrol", "show", "config", out="AccountingStorageEnforce = none\n")
        self.on("sinfo", out="".join(f"main*|worker-{n}|idle|gpu:h100:8(S:0-1)\n" for n in range(4)))
        self.on("squeue", out=job)
        self.on("scancel")
        self._text = text

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        if argv[0] != "sbatch":
            return super().__call__(argv)
        if argv[1] == "--test-only":
            return CompletedProcess(tuple(argv), 0, "", "sbatch: Job 7 to start at once")
        script = next(index for index, word in enumerate(argv) if word.endswith("doctor.sbatch"))
        self.flags, self.arguments = argv[2:script], argv[script + 1 :]
        if self._text is not None:
            output = next(flag for flag in argv if flag.startswith("--output="))
            Path(output.removeprefix("--output=")).write_text(self._text)
        return CompletedProcess(tuple(argv), 0, "77\n", "")


def run_checks(settings: Settings, run: FakeRun, count: int = 1, wait: float = 60) -> dict[str, CheckResult]:
    """Run the Slurm and node checks, and return the results by name."""
    findings = doctor.run_check("Slurm", lambda: doctor.check_slurm(settings, Slurm(run), count, wait))
    return {finding.check: finding for finding in findings}


def probe_output(*facts: dict[str, Any]) -> str:
    return "".join(f"{probe.FACTS_PREFIX}{json.dumps(node_facts)}\n" for node_facts in facts)
