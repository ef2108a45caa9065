"""Start replica groups of the built-in trainer without a launcher, so that a test decides when they restart.

The ranks come from a fork server that lasts as long as its process, so call this from a separate program.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher.common.network import free_port
from launcher.config.settings import Settings
from launcher.node.launch_spec import (
    TORCHFT_ENV_DEFAULTS,
    TRAINER_MODULE,
    LaunchSpec,
    common_environment,
    trainer_flags,
)
from launcher.node.ranks import Ranks
from tests.gpu.training import steps
from tests.support.gates import create_key
from tests.support.paths import REPOSITORY

RANKS, MICRO_BATCHES = 2, 3
TIMEOUT_SECONDS = 120.0


def run_as_program(module: str, folder: Path) -> None:
    """Run a module with ``folder`` as its argument, and show the end of its output if it fails."""
    argv = [sys.executable, "-m", module, str(folder)]
    done = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout[-3000:] + done.stderr[-3000:]


def start_group(
    folder: Path, address: str, groups: int, number: int, attempt: int, *, flags: Sequence[str], env: Mapping[str, str]
) -> Ranks:
    """Start the ranks of one replica group of a run that has more steps than the test needs."""
    env = {
        **common_environment(os.environ, Settings(device="cpu", compare_every=0, start_wait=int(TIMEOUT_SECONDS))),
        **TORCHFT_ENV_DEFAULTS,
        **env,
        "NUM_REPLICA_GROUPS": str(groups),
        "REPLICA_GROUP_ID": str(number),
        "TFT_ATTEMPT": str(attempt),
        "TFT_EVENTS": str(folder / f"{number}.jsonl"),
        "TFT_KEY_FILE": create_key(folder),
        "TFT_NODE_ADDRESS": "127.0.0.1",
        "TORCHFT_LIGHTHOUSE": address,
    }
    flags = trainer_flags(
        REPOSITORY / "configs" / "debug-cpu.toml",
        folder,
        *("--model.sizes.dim=32", "--model.sizes.n_layers=1"),
        *("--training.steps=10000", "--training.seq_len=16", f"--training.dataset_path={folder.parent / 'data'}"),
        *(
            f"--training.global_batch_size={MICRO_BATCHES * RANKS}",
            "--training.max_norm=0.1",
            "--fault_tolerance.enable",
        ),
        *(f"--fault_tolerance.replica_id={number}", f"--fault_tolerance.group_size={groups}"),
        *flags,
    )
    output = folder / f"{number}.{attempt}"
    output.mkdir(parents=True)
    master = f"127.0.0.1:{free_port()}"
    ranks = Ranks(
        LaunchSpec(
            entry=TRAINER_MODULE, flags=flags, env=env, folder=str(output), ranks=RANKS, master=master, nodes=("here",)
        )
    )
    ranks.fork()
    return ranks


def stop(*groups: Ranks) -> None:
    for group in groups:
        group.abort()
    for group in groups:
        group.wait()


def latest_step(folder: Path, group: int) -> int:
    return max(steps(folder / f"{group}.jsonl"), default=0)
