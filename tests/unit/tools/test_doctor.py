"""Tests of `launcher doctor`, with a fake Slurm and output recorded from real clusters."""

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

from launcher.config.settings import Settings, resolve_settings
from launcher.lighthouse.client import connection_problem, parse_url
from launcher.preflight.checks import PreflightResult
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import Node
from launcher.tools import doctor, probe
from launcher.tools.doctor import FAILED, OK, UNKNOWN, WARNING, CheckResult
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY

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
    "heal_address": "10.1.0.5",
}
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
    options = {"replicas": 4, "outputs": tmp_path}
    return resolve_settings({**options, "sbatch_flags": "--signal=B:USR2@900"}, {})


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


def test_doctor_passes_on_two_healthy_nodes(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda *_, **kwargs: TRAINING)
    run = FakeCluster(probe_output(NODE, {**NODE, "node": "worker-1"}, {"node": "worker-0", **MEASURED}))
    findings = run_checks(settings, run, count=2)

    wait_notice = findings.pop("a node")
    assert "60 s" in str(wait_notice)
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
    ("facts", "message", "advice"),
    [
        (
            {"unreachable": "http://login:1: No route to host"},
            "cannot reach http://login:1: No route",
            "`lighthouse_host`",
        ),
        ({"has_ipv6": False}, "has no IPv6", "ipv6.disable=1"),
        ({"no_interface": ["eth7"]}, "has no network interface eth7", "correct `interface`"),
        ({"address": "127.0.1.1"}, "which other nodes cannot reach", "set `interface`"),
        ({"gpus": 7}, "torch sees 7 of 8 GPUs", "--exclude=worker-0"),
        ({"unfit": "GPU 3 has 17 of 18 NVLinks"}, "GPU 3 has 17 of 18 NVLinks", "--exclude=worker-0"),
        ({"free_bytes": 10**11}, "100 GB .* 385 GB", "free up space"),
        ({"cannot_compile": "gcc"}, "cannot compile the model: it lacks gcc", "install gcc"),
    ],
)
def test_doctor_reports_node_problem_with_advice(
    settings: Settings, facts: dict[str, Any], message: str, advice: str
) -> None:
    finding = run_checks(settings, FakeCluster(probe_output({**NODE, **facts})))["worker-0"]
    assert finding.status == FAILED
    assert re.search(message, finding.message)
    assert advice in finding.advice
    assert f"-> {finding.advice}" in str(finding)


def test_doctor_probe_reports_missing_gcc_unless_cc_variable_is_set(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe.shutil, "which", lambda name: None)
    monkeypatch.delenv("CC", raising=False)
    assert probe.missing_compile_dependencies().startswith("gcc")
    monkeypatch.setenv("CC", "/opt/cc")
    assert "gcc" not in probe.missing_compile_dependencies()


def test_doctor_runs_the_alert_command_and_reports_its_failure(settings: Settings, tmp_path: Path) -> None:
    assert list(doctor.check_alert_delivery(settings)) == []

    alert_command = f'echo "$ALERT_TEXT" > {tmp_path}/told'
    (sent,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": alert_command}))
    assert sent.status == OK
    assert "this is a test" in (tmp_path / "told").read_text()

    (failed,) = doctor.check_alert_delivery(settings.model_copy(update={"on_alert": "echo no_text; exit 22"}))
    assert (failed.status, failed.message) == (FAILED, "exit code 22: no_text")


def test_doctor_neither_requires_ipv6_nor_mentions_replica_groups_for_a_plain_command(settings: Settings) -> None:
    """The output does not mention replica groups, and nodes without IPv6 pass."""
    custom_settings = settings.model_copy(update={"replicas": 0, "nodes_per_replica": 2, "python": "/mine/bin/python"})
    facts = {**{key: NODE[key] for key in ("unreachable", "no_interface", "address")}, "has_ipv6": False}
    nodes = [{**facts, "node": f"worker-{n}", "torch": "2.9.1+cu128", "gpus": 8} for n in range(2)]
    measured = {"node": "worker-0", "ranks": 16, "bytes_per_second": {"nccl": 4.02e10}}
    run = FakeCluster(probe_output(*nodes, measured))

    findings = run_checks(custom_settings, run, count=2)
    assert run.arguments[0] == ""
    assert {finding.status for finding in findings.values()} == {OK, doctor.WAIT}
    assert findings["nodes"].message == "4 of 4 are up and have 8 GPUs, and the run needs 2 nodes"
    assert findings["worker-1"].message == "torch 2.9.1+cu128 sees 8 GPUs"
    assert (
        findings["network"].message
        == "16 ranks reach each other, and each sends 40.2 GB/s over NCCL during an all-reduce"
    )

    timed_out_cluster = FakeCluster(
        probe_output(*nodes) + "torch.distributed.DistNetworkError: The client socket has timed out\n"
    )
    assert "interface" in run_checks(custom_settings, timed_out_cluster, count=2)["network"].advice
    text = " ".join(map(str, [*findings.values(), doctor.check_submit_host(custom_settings)]))
    assert not re.search("lighthouse|quorum|replica", text)


def test_doctor_needs_no_config_file_for_a_script_run(settings: Settings, tmp_path: Path) -> None:
    script = tmp_path / "my_train.py"
    script.touch()
    custom_settings = settings.model_copy(
        update={"script": str(script), "config": Path("/nowhere"), "sbatch_flags": []}
    )
    assert [*map(str, doctor.check_training_config(custom_settings))] == [f"ok       training: {script}"]


def test_doctor_ignores_the_configured_model_for_a_script_run(settings: Settings) -> None:
    custom_settings = settings.model_copy(update={"script": "my_train.py"})
    assert probe.model_flags(settings)
    assert probe.model_flags(custom_settings) == []

    run = FakeCluster(probe_output(NODE, {**NODE, "node": "worker-1"}, {"node": "worker-0", **MEASURED}))
    assert run_checks(custom_settings, run, count=2)["network"].message.startswith("16 ranks reach each other")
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
def test_doctor_reports_cuda_startup_error_and_advises_reinstalling_or_draining_the_node(
    settings: Settings, error: str, advice: str
) -> None:
    early_facts = {key: NODE[key] for key in ("node", "unreachable", "has_ipv6", "no_interface", "address")}
    text = (
        probe_output(early_facts)
        + f"Traceback (most recent call last):\nRuntimeError: {error}\nsrun: error: Exited with 1\n"
    )

    finding = run_checks(settings, FakeCluster(text))["worker-0"]
    assert finding.message == f"training cannot start: RuntimeError: {error}"
    assert finding.advice.partition(",")[0] == advice


def test_doctor_reports_job_that_fails_before_the_node_probe_starts(settings: Settings) -> None:
    text = "[2026-12-17 12:00:00] error: no virtual environment at .env: run 'make setup'\n"
    assert "no virtual environment at .env" in run_checks(settings, FakeCluster(text))["a node"].message


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("torch.distributed.DistNetworkError: The client socket has timed out", "interface"),
        ("RuntimeError: [gloo/transport/tcp/pair.cc:547] Connection closed by peer [10.0.0.5]:4711", "interface"),
        ("ValueError: the model has no layer 7", ""),
    ],
)
def test_doctor_reports_failed_network_check_with_interface_advice_only_for_connection_errors(
    settings: Settings, error: str, advice: str
) -> None:
    text = probe_output(NODE, {**NODE, "node": "worker-1"}) + f"{error}\n"
    finding = run_checks(settings, FakeCluster(text), count=2)["network"]
    assert (finding.status, finding.message) == (FAILED, error)
    assert advice in finding.advice
    assert bool(advice) == bool(finding.advice)


def test_doctor_passes_healthy_node_although_the_other_node_is_broken(settings: Settings) -> None:
    early_facts = {key: NODE[key] for key in ("unreachable", "has_ipv6", "no_interface", "address")}
    error = "RuntimeError: Found no NVIDIA driver on your system\n"
    timeout_error = "torch.distributed.DistNetworkError: The client socket has timed out\n"

    findings = run_checks(
        settings, FakeCluster(probe_output(NODE, {**early_facts, "node": "worker-1"}) + error + timeout_error), count=2
    )
    statuses = {name: finding.status for name, finding in findings.items() if name.startswith(("worker", "network"))}
    assert statuses == {"worker-0": OK, "worker-1": FAILED, "network": UNKNOWN}

    error = "[2026-12-17 12:00:00] error: no virtual environment at .env: run 'make setup'\n"
    findings = run_checks(settings, FakeCluster(error + probe_output(NODE)), count=2)
    assert findings["worker-0"].status == OK
    assert findings["a node"].message.startswith("the environment does not start on the other node: ")


def test_doctor_job_disables_kill_on_bad_exit(tmp_path: Path) -> None:
    srun = tmp_path / "srun"
    srun.write_text('#!/bin/sh\necho "$@"\n')
    srun.chmod(0o755)
    slurm_env = {"SLURM_SUBMIT_DIR": str(REPOSITORY), "SLURM_NNODES": "2", "SLURM_JOB_ID": "7"}
    env = {"PATH": f"{tmp_path}:/usr/bin:/bin", **slurm_env}
    srun_arguments = subprocess.check_output(
        ["bash", REPOSITORY / "slurm/doctor.sbatch", "http://l:1"], env=env, text=True
    )
    assert "--kill-on-bad-exit=0" in srun_arguments


def test_doctor_advises_shared_file_system_if_the_output_of_its_job_does_not_appear(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = run_checks(settings, FakeCluster(None))["a node"]
    assert finding.status == FAILED
    assert "the output from worker-0 did not appear in" in finding.message
    assert "put the repository and `outputs` on a file system that all nodes share" in str(finding)


def test_doctor_reports_lost_node_instead_of_missing_output_if_its_job_ends_in_node_fail(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = run_checks(settings, FakeCluster(None, ENDED.replace("COMPLETED", "NODE_FAIL")))["a node"]
    assert finding.status == FAILED
    assert finding.message.startswith("worker-0 was lost or did not start (NODE_FAIL)")


def test_doctor_fails_on_pending_job_only_if_it_can_never_start(settings: Settings) -> None:
    busy = run_checks(settings, FakeCluster(None, PENDING.format("Resources")), wait=0)["a node"]
    assert (busy.status, busy.message[:21]) == (UNKNOWN, "the job did not start")
    never = run_checks(settings, FakeCluster(None, PENDING.format("PartitionTimeLimit")))["a node"]
    assert never.status == FAILED
    assert "PartitionTimeLimit" in never.message


def test_doctor_reports_unreachable_slurm_as_unknown(settings: Settings) -> None:
    run = FakeCluster(None)
    run.on("sinfo", code=1, err="slurm_load_node error: Unable to contact slurm controller")
    assert [finding.status for finding in run_checks(settings, run).values()] == [UNKNOWN]


def test_doctor_warns_about_distant_job_start_time() -> None:
    tomorrow = datetime.now() + timedelta(hours=20)
    assert doctor.check_start_time(f"Job 7 to start at {tomorrow:%Y-%m-%dT%H:%M:%S} using 2 processors").status == OK
    assert doctor.check_start_time("Job 7 to start at 2099-01-01T00:00:00 using 2 processors").status == WARNING


def test_doctor_reports_how_many_groups_fit_and_fails_if_all_nodes_are_drained(settings: Settings) -> None:
    nodes = [Node(name=str(n), state="idle", gpus=8) for n in range(4)]
    assert doctor.check_node_capacity(settings, nodes).status == OK
    large = settings.model_copy(update={"nodes_per_replica": 2})
    assert "room for 2 replica groups" in str(doctor.check_node_capacity(large, nodes))
    down = [dataclasses.replace(node, state="drain") for node in nodes]
    assert doctor.check_node_capacity(settings, down).status == FAILED


def test_doctor_warns_if_qos_limit_allows_fewer_groups_than_requested(settings: Settings, fake_run: FakeRun) -> None:
    fake_run.on("sacctmgr", out="normal|cpu=900,gres/gpu=16,node=9||\n")
    finding = doctor.check_qos_limits(settings, Slurm(fake_run))
    assert (finding.status, finding.message) == (
        WARNING,
        "QOS normal (if you use a different one, set `qos`) lets you run 2 of 4 replica groups",
    )


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_doctor_opens_placeholder_listener_if_there_is_no_lighthouse(tmp_path: Path, host: str) -> None:
    if host == "::1" and not has_ipv6():
        pytest.skip("this machine has no IPv6")
    settings = resolve_settings({"lighthouse_host": host, "outputs": str(tmp_path)}, {})
    with doctor.lighthouse_or_placeholder(settings) as url:
        assert parse_url(url)[0] == host
        assert connection_problem(url) == ""


def test_doctor_warns_about_public_lighthouse_address_unless_lighthouse_url_is_given(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(doctor, "public_address", lambda host: "93.184.1.1")
    monkeypatch.setattr(doctor, "new_tcp_md5_key", lambda: b"key")
    (finding,) = doctor.check_lighthouse_exposure(settings)
    assert (finding.status, "93.184.1.1" in finding.message) == (WARNING, True)
    assert not [*doctor.check_lighthouse_exposure(settings.model_copy(update={"lighthouse": "http://10.0.0.1:1"}))]


def test_doctor_warns_about_kernel_without_tcp_md5(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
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
def test_doctor_reports_skipped_model_check_as_unknown(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, skipped: list[str]
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    assert [result.check for result in doctor.check_training_config(settings) if result.status == UNKNOWN] == skipped


@pytest.mark.parametrize(("parameters", "code"), [(NODE["parameters"], 0), (0, 4)])
def test_doctor_exits_with_4_if_model_check_is_skipped_but_with_0_if_only_node_checks_are(
    settings: Settings, monkeypatch: pytest.MonkeyPatch, parameters: int, code: int
) -> None:
    monkeypatch.setattr(doctor, "check_settings", lambda _: dataclasses.replace(TRAINING, parameters=parameters))
    monkeypatch.setattr(doctor, "Slurm", lambda env: Slurm(FakeCluster("")))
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
def test_doctor_estimates_heal_time_from_measured_bandwidth_and_warns_if_it_is_long(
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


def test_doctor_reports_failed_trial_heal_with_its_error(settings: Settings) -> None:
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
def test_doctor_reports_unsuitable_container_image_with_advice(settings: Settings, error: str, advice: str) -> None:
    custom_settings = settings.model_copy(update={"container": "nvcr.io#nvidia/pytorch:26.07-py3"})
    assert (
        advice
        in run_checks(custom_settings, FakeCluster(f"error: {error}\n"))[
            f"the image {custom_settings.container}"
        ].advice
    )
