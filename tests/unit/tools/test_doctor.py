"""What the doctor finds, with a Slurm that is pretended and recorded words of real ones."""

from __future__ import annotations

import contextlib
import dataclasses
import json
import re
import socket
import subprocess
from collections.abc import Sequence
from datetime import datetime, timedelta
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

import pytest

from launcher.lighthouse.client import connection_problem, parse_url
from launcher.preflight.checks import PreflightResult
from launcher.settings import Settings, resolve_settings
from launcher.slurm import Node, Slurm
from launcher.tools import doctor, probe
from launcher.tools.doctor import FAILED, OK, UNKNOWN, WARNING, CheckResult
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY

ENDED = "77|77|N/A|COMPLETED|worker-0|2026-11-20T15:00:00|(null)|main|None\n"
PENDING = "77|77|N/A|PENDING||N/A|(null)|main|{}\n"
#: A node with which all is well, and Llama 3.1 8B on two nodes.
NODE: dict[str, Any] = {
    "node": "worker-0", "unreachable": "", "has_ipv6": True, "no_interface": [], "address": "10.0.0.5",
    "torch": "2.13.0+cu130", "gpus": 8, "parameters": 8_030_261_248,
    "checkpoints": 4, "free_bytes": 10**12,
}  # fmt: skip
MEASURED: dict[str, Any] = {
    "ranks": 16,
    "bytes_per_second": {"nccl": 3.2e10, "gloo": 9e8},
    "heal_bytes_per_second": 2e9,
    "heal_address": "10.1.0.5",
}
#: What the run trains.
TRAINING = PreflightResult(
    steps=20_000,
    tokens_per_step=524_288,
    samples_per_step=64,
    micro_batches=8,
    parameters=NODE["parameters"],
    typical_tokens_per_second=6000.0,
)


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    said = {"replicas": 4, "outputs": tmp_path}
    return resolve_settings({**said, "sbatch_flags": "--signal=B:USR2@900"}, {})


class Cluster(FakeRun):
    """Slurm's commands; a job's output is ``text``, or is not seen here."""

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
        script = next(place for place, word in enumerate(argv) if word.endswith("doctor.sbatch"))
        self.flags, self.arguments = argv[2:script], argv[script + 1 :]
        if self._text is not None:
            output = next(flag for flag in argv if flag.startswith("--output="))
            Path(output.removeprefix("--output=")).write_text(self._text)
        return CompletedProcess(tuple(argv), 0, "77\n", "")


def found(settings: Settings, run: FakeRun, count: int = 1, wait: float = 60) -> dict[str, CheckResult]:
    """Findings of Slurm and nodes by name."""
    findings = doctor.run_check("Slurm", lambda: doctor.check_slurm(settings, Slurm(run), count, wait))
    return {finding.check: finding for finding in findings}


def output(*facts: dict[str, Any]) -> str:
    return "".join(f"{probe.FACTS_PREFIX}{json.dumps(each)}\n" for each in facts)


def test_all_is_well_on_two_nodes(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda *_, **more: TRAINING)
    run = Cluster(output(NODE, {**NODE, "node": "worker-1"}, {"node": "worker-0", **MEASURED}))
    findings = found(settings, run, count=2)

    waits = findings.pop("a node")
    assert "60 s" in str(waits)
    assert {finding.status for finding in findings.values()} == {OK}

    assert [*findings] == ["nodes", "submission", "worker-0", "worker-1", "network", "heal", "speed"]
    assert findings["network"].message == (
        "16 ranks reach each other, and each sends 32 GB/s over NCCL, and 0.9 GB/s over TCP during an all-reduce"
    )
    assert findings["heal"].message == (
        "a group heals in about 6.0 s, and all groups wait for it; each rank receives 2 GB/s over TCP from 10.1.0.5"
    )
    assert findings["speed"].message.startswith("the gradient exchange takes ")

    assert run.flags[:3] == ["--export=ALL", "--gpus-per-node=8", "--nodes=2"], "no array"
    assert run.calls[-1][0] == "scancel"
    assert not list(settings.outputs.glob("torchft/.tft-doctor*"))


@pytest.mark.parametrize(
    ("facts", "says"),
    [
        ({"unreachable": "http://login:1: No route to host"}, "cannot reach http://login:1: No route"),
        ({"has_ipv6": False}, "has no IPv6"),
        ({"no_interface": ["eth7"]}, "has no network interface eth7"),
        ({"address": "127.0.1.1"}, "which other nodes cannot reach"),
        ({"gpus": 7}, "torch sees 7 of 8 GPUs"),
        ({"unfit": "GPU 3 has 17 of 18 NVLinks"}, "GPU 3 has 17 of 18 NVLinks"),
        ({"free_bytes": 10**11}, "100 GB .* 385 GB"),
        ({"cannot_compile": "gcc"}, "cannot compile the model: it lacks gcc"),
    ],
)
def test_a_problem_of_a_node_is_found_with_advice(settings: Settings, facts: dict[str, Any], says: str) -> None:
    finding = found(settings, Cluster(output({**NODE, **facts})))["worker-0"]
    assert finding.status == FAILED
    assert re.search(says, finding.message)
    assert f"-> {finding.advice}" in str(finding)


def test_a_compiler_is_looked_for_as_triton_does(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe.shutil, "which", lambda name: None)
    monkeypatch.delenv("CC", raising=False)
    assert probe.missing_compile_dependencies().startswith("gcc")
    monkeypatch.setenv("CC", "/opt/cc")
    assert "gcc" not in probe.missing_compile_dependencies()


def test_a_test_alert_is_sent(settings: Settings, tmp_path: Path) -> None:
    assert list(doctor.check_alert_delivery(settings)) == []

    sends = f'echo "$ALERT_TEXT" > {tmp_path}/told'
    (sent,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": sends}))
    assert sent.status == OK
    assert "this is a test" in (tmp_path / "told").read_text()

    (failed,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": "echo no_text; exit 22"}))
    assert (failed.status, failed.message) == (FAILED, "exit code 22: no_text")


def test_a_command_of_torchrun_needs_only_torch(settings: Settings) -> None:
    """Its words are those of a person who has no replica groups. Nodes without IPv6 do."""
    chosen = settings.model_copy(update={"replicas": 0, "nodes_per_replica": 2, "python": "/mine/bin/python"})
    facts = {**{key: NODE[key] for key in ("unreachable", "no_interface", "address")}, "has_ipv6": False}
    nodes = [{**facts, "node": f"worker-{n}", "torch": "2.9.1+cu128", "gpus": 8} for n in range(2)]
    measured = {"node": "worker-0", "ranks": 16, "bytes_per_second": {"nccl": 4.02e10}}
    run = Cluster(output(*nodes, measured))

    findings = found(chosen, run, count=2)
    assert run.arguments[0] == ""
    assert {finding.status for finding in findings.values()} == {OK, doctor.WAIT}
    assert findings["nodes"].message == "4 of 4 are up and have 8 GPUs, and the run needs 2 nodes"
    assert findings["worker-1"].message == "torch 2.9.1+cu128 sees 8 GPUs"
    assert (
        findings["network"].message
        == "16 ranks reach each other, and each sends 40.2 GB/s over NCCL during an all-reduce"
    )

    silent = Cluster(output(*nodes) + "torch.distributed.DistNetworkError: The client socket has timed out\n")
    assert "interface" in found(chosen, silent, count=2)["network"].advice
    words = " ".join(map(str, [*findings.values(), doctor.check_submit_host(chosen)]))
    assert not re.search("lighthouse|quorum|replica", words)


def test_a_script_needs_no_configuration(settings: Settings, tmp_path: Path) -> None:
    script = tmp_path / "my_train.py"
    script.touch()
    chosen = settings.model_copy(update={"script": str(script), "config": Path("/nowhere"), "sbatch_flags": []})
    assert [*map(str, doctor.check_training_config(chosen))] == [f"ok       training: {script}"]


def test_a_script_is_not_judged_by_the_model_of_the_config_file(settings: Settings) -> None:
    chosen = settings.model_copy(update={"script": "my_train.py"})
    assert probe.model_flags(settings)
    assert probe.model_flags(chosen) == []

    run = Cluster(output(NODE, {**NODE, "node": "worker-1"}, {"node": "worker-0", **MEASURED}))
    assert found(chosen, run, count=2)["network"].message.startswith("16 ranks reach each other")
    assert run.arguments[1:] == ["my_train.py"]


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("The NVIDIA driver on your system is too old (found version 12020).", "run `make setup TORCH_CUDA=cu126`"),
        ("CUDA driver version is insufficient for CUDA runtime version", "run `make setup TORCH_CUDA=cu126`"),
        ("Found no NVIDIA driver on your system. Please check that you have an NVIDIA GPU", "drain the node"),
        ("Error 803: system has unsupported display driver / cuda driver combination", "drain the node"),
        ("Unexpected error from cudaGetDeviceCount(). Error 802: system not yet initialized", "drain the node"),
        ("libcudart.so.13: cannot open shared object file: No such file or directory", "run `make setup`"),
    ],
)
def test_a_training_that_cannot_start_says_why(settings: Settings, error: str, advice: str) -> None:
    seen = {key: NODE[key] for key in ("node", "unreachable", "has_ipv6", "no_interface", "address")}
    text = output(seen) + f"Traceback (most recent call last):\nRuntimeError: {error}\nsrun: error: Exited with 1\n"

    finding = found(settings, Cluster(text))["worker-0"]
    assert finding.message == f"training cannot start: RuntimeError: {error}"
    assert finding.advice.partition(",")[0] == advice


def test_a_job_that_ends_before_it_looks_says_why(settings: Settings) -> None:
    text = "[2026-12-17 12:00:00] error: no virtual environment at .env: run 'make setup'\n"
    assert "no virtual environment at .env" in found(settings, Cluster(text))["a node"].message


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("torch.distributed.DistNetworkError: The client socket has timed out", "interface"),
        ("RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.5]:4711", "interface"),
        ("ValueError: the model has no layer 7", ""),
    ],
)
def test_a_network_that_does_not_work_says_why(settings: Settings, error: str, advice: str) -> None:
    text = output(NODE, {**NODE, "node": "worker-1"}) + f"{error}\n"
    finding = found(settings, Cluster(text), count=2)["network"]
    assert (finding.status, finding.message) == (FAILED, error)
    assert advice in finding.advice
    assert bool(advice) == bool(finding.advice)


def test_a_broken_node_says_nothing_of_the_other_one(settings: Settings) -> None:
    seen = {key: NODE[key] for key in ("unreachable", "has_ipv6", "no_interface", "address")}
    error = "RuntimeError: Found no NVIDIA driver on your system\n"
    late = "torch.distributed.DistNetworkError: The client socket has timed out\n"

    findings = found(settings, Cluster(output(NODE, {**seen, "node": "worker-1"}) + error + late), count=2)
    grades = {name: finding.status for name, finding in findings.items() if name.startswith(("worker", "network"))}
    assert grades == {"worker-0": OK, "worker-1": FAILED, "network": UNKNOWN}

    error = "[2026-12-17 12:00:00] error: no virtual environment at .env: run 'make setup'\n"
    findings = found(settings, Cluster(error + output(NODE)), count=2)
    assert findings["worker-0"].status == OK
    assert findings["a node"].message.startswith("the environment does not start on the other node: ")


def test_slurm_does_not_end_a_node_because_the_other_one_is_broken(tmp_path: Path) -> None:
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/sh\necho "$@"\n')
    srun.chmod(0o755)
    of_slurm = {"SLURM_SUBMIT_DIR": str(REPOSITORY), "SLURM_NNODES": "2", "SLURM_JOB_ID": "7"}
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", **of_slurm}
    told = subprocess.check_output(["bash", REPOSITORY / "slurm/doctor.sbatch", "http://l:1"], env=env, text=True)
    assert "--kill-on-bad-exit=0" in told


def test_a_folder_that_is_not_shared_is_found(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = found(settings, Cluster(None))["a node"]
    assert finding.status == FAILED
    assert "the output from worker-0 did not appear in" in finding.message


def test_a_node_that_does_not_start_is_not_taken_for_a_folder_that_is_not_shared(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = found(settings, Cluster(None, ENDED.replace("COMPLETED", "NODE_FAIL")))["a node"]
    assert finding.status == FAILED
    assert finding.message.startswith("worker-0 was lost or did not start (NODE_FAIL)")


def test_a_job_that_only_waits_has_not_failed(settings: Settings) -> None:
    busy = found(settings, Cluster(None, PENDING.format("Resources")), wait=0)["a node"]
    assert (busy.status, busy.message[:21]) == (UNKNOWN, "the job did not start")
    never = found(settings, Cluster(None, PENDING.format("PartitionTimeLimit")))["a node"]
    assert never.status == FAILED
    assert "PartitionTimeLimit" in never.message


def test_a_slurm_that_does_not_answer_is_never_well(settings: Settings) -> None:
    run = Cluster(None)
    run.on("sinfo", code=1, err="slurm_load_node error: Unable to contact slurm controller")
    assert [finding.status for finding in found(settings, run).values()] == [UNKNOWN]


def test_a_start_far_away_is_not_well() -> None:
    tomorrow = datetime.now() + timedelta(hours=20)
    assert doctor.check_start_time(f"Job 7 to start at {tomorrow:%Y-%m-%dT%H:%M:%S} using 2 processors").status == OK
    assert doctor.check_start_time("Job 7 to start at 2099-01-01T00:00:00 using 2 processors").status == WARNING


def test_there_must_be_free_nodes_for_the_groups(settings: Settings) -> None:
    nodes = [Node(name=str(n), state="idle", gpus=8) for n in range(4)]
    assert doctor.check_node_capacity(settings, nodes).status == OK
    large = settings.model_copy(update={"nodes_per_replica": 2})
    assert "room for 2 replica groups" in str(doctor.check_node_capacity(large, nodes))
    down = [dataclasses.replace(node, state="drain") for node in nodes]
    assert doctor.check_node_capacity(settings, down).status == FAILED


def test_a_limit_below_the_wanted_groups_is_found(settings: Settings, fake_run: FakeRun) -> None:
    fake_run.on("sacctmgr", out="normal|cpu=900,gres/gpu=16,node=9||\n")
    finding = doctor.check_qos_limits(settings, Slurm(fake_run))
    assert (finding.status, finding.message) == (
        WARNING,
        "QOS normal (if you use a different one, set `qos`) lets you run 2 of 4 replica groups",
    )


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_a_port_is_open_in_place_of_a_lighthouse(tmp_path: Path, host: str) -> None:
    if host == "::1" and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    settings = resolve_settings({"lighthouse_host": host, "outputs": str(tmp_path)}, {})
    with doctor.lighthouse_or_placeholder(settings) as url:
        assert parse_url(url)[0] == host
        assert connection_problem(url) == ""


def test_a_lighthouse_in_the_internet_is_a_warning(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "public_address", lambda host: "93.184.1.1")
    monkeypatch.setattr(doctor, "new_tcp_md5_key", lambda: b"key")
    (finding,) = doctor.check_lighthouse_exposure(settings)
    assert (finding.status, "93.184.1.1" in finding.message) == (WARNING, True)
    assert not [*doctor.check_lighthouse_exposure(settings.model_copy(update={"lighthouse": "http://10.0.0.1:1"}))]


def test_a_kernel_that_does_not_guard_the_lighthouse_is_a_warning(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "public_address", lambda host: "")
    monkeypatch.setattr(doctor, "new_tcp_md5_key", lambda: b"key")
    assert not [*doctor.check_lighthouse_exposure(settings)]
    monkeypatch.setattr(doctor, "new_tcp_md5_key", lambda: b"")
    (finding,) = doctor.check_lighthouse_exposure(settings)
    assert (finding.status, "TCP_MD5SIG" in finding.message) == (WARNING, True)


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.parametrize(("parameters", "skipped"), [(0, ["model"]), (NODE["parameters"], [])])
def test_skipped_model_check_is_unknown(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, skipped: list[str]
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    assert [result.check for result in doctor.check_training_config(settings) if result.status == UNKNOWN] == skipped


@pytest.mark.parametrize(("parameters", "code"), [(NODE["parameters"], 0), (0, 4)])
def test_only_requested_checks_affect_the_exit_code(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, code: int
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    monkeypatch.setattr(doctor, "Slurm", lambda env: Slurm(Cluster("")))
    lines: list[str] = []
    assert doctor.run_doctor(settings, {}, lines.append, count=0, wait=1) == code
    text = "\n".join(lines)
    assert "unknown  a node: not checked" in text
    assert "unknown  network between nodes: not checked" in text
    assert "ok       transport: the replica groups will exchange gradients over NCCL" in text


@pytest.mark.parametrize(
    ("gigabits", "status", "duration"),
    [(100, OK, "8.2 s"), (25, WARNING, "32.8 s"), (10, WARNING, "1 min 22 s"), (1, WARNING, "13 min 40 s")],
)
def test_heal_estimate_uses_the_test_heal_instead_of_nccl(
    settings: Settings, gigabits: int, status: str, duration: str
) -> None:
    facts = {**NODE, **MEASURED, "heal_bytes_per_second": 0.94 * gigabits * 1e9 / 8 / NODE["gpus"]}
    result = doctor.check_heal_time(settings, facts, "")
    assert result.status == status
    assert f"heals in about {duration}," in result.message
    assert "IPoIB" in result.advice
    assert (
        "unset `interface`" in doctor.check_heal_time(settings.model_copy(update={"interface": "e"}), facts, "").advice
    )


def test_failed_test_heal_is_reported_with_its_error(settings: Settings) -> None:
    result = doctor.check_heal_time(settings, NODE, "TimeoutError: timed out")
    assert (result.status, result.message) == (FAILED, "the test heal failed: TimeoutError: timed out")


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("the image lacks grain: run `make setup` in it", "make setup"),
        ("the image has torchtitan 0.3.0, but the launcher needs 0.2.2; run `make setup` in it", "make setup"),
        ("this image has torch 2.9.0, but the launcher needs 2.13 to 2.16; use another image", "correct `container`"),
    ],
)
def test_advice_for_an_unsuitable_image(settings: Settings, error: str, advice: str) -> None:
    chosen = settings.model_copy(update={"container": "nvcr.io#nvidia/pytorch:26.07-py3"})
    assert advice in found(chosen, Cluster(f"error: {error}\n"))[f"the image {chosen.container}"].advice
