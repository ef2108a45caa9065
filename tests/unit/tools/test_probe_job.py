"""Tests of the job with which `launcher doctor` tests nodes."""

from __future__ import annotations

import contextlib
import re
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest

from launcher.config.setting_layers import resolve_settings
from launcher.config.settings import Settings
from launcher.lighthouse.client import connection_problem, parse_url
from launcher.tools import diagnostic_job, doctor, probe, probe_job
from launcher.tools.check_result import FAILED, OK, UNKNOWN, WAIT, WARNING
from tests.support.doctor_cluster import ENDED, MEASURED, NODE, PENDING, TRAINING, FakeCluster, probe_output, run_checks
from tests.support.paths import REPOSITORY
from tests.support.privileges import (
    skip_for_lack_of,
)


@pytest.fixture
def settings(tmp_path: Path) -> Settings:
    options = {"replicas": 4, "outputs": tmp_path}
    return resolve_settings({**options, "sbatch_flags": "--signal=B:USR2@900"}, {})


def test_doctor_passes_on_two_healthy_nodes(settings: Settings, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(probe_job, "check_settings", lambda *_, **kwargs: TRAINING)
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
        "a group heals in about 6.0 s, and all groups wait for it; each rank receives 2 GB/s over NCCL"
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
    monkeypatch.setattr(probe.shutil, "which", {"/opt/cc": "/bin/true"}.get)
    monkeypatch.setenv("CC", "/opt/absent")
    assert probe.missing_compile_dependencies().startswith("/opt/absent")
    monkeypatch.delenv("CC", raising=False)
    assert probe.missing_compile_dependencies().startswith("gcc")
    monkeypatch.setenv("CC", "/opt/cc")
    assert "gcc" not in probe.missing_compile_dependencies()


def test_doctor_neither_requires_ipv6_nor_mentions_replica_groups_for_a_plain_command(settings: Settings) -> None:
    """The output does not mention replica groups, and nodes without IPv6 pass."""
    custom_settings = settings.model_copy(update={"replicas": 0, "nodes_per_replica": 2, "python": "/mine/bin/python"})
    facts = {**{key: NODE[key] for key in ("unreachable", "no_interface", "address")}, "has_ipv6": False}
    nodes = [{**facts, "node": f"worker-{n}", "torch": "2.9.1+cu128", "gpus": 8} for n in range(2)]
    measured = {"node": "worker-0", "ranks": 16, "bytes_per_second": {"nccl": 4.02e10}}
    run = FakeCluster(probe_output(*nodes, measured))

    findings = run_checks(custom_settings, run, count=2)
    assert run.arguments[0] == ""
    assert {finding.status for finding in findings.values()} == {OK, WAIT}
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
    monkeypatch.setattr(diagnostic_job, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = run_checks(settings, FakeCluster(None))["a node"]
    assert finding.status == FAILED
    assert "the output from worker-0 did not appear in" in finding.message
    assert "put the repository and `outputs` on a file system that all nodes share" in str(finding)


def test_doctor_reports_lost_node_instead_of_missing_output_if_its_job_ends_in_node_fail(
    settings: Settings, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(diagnostic_job, "OUTPUT_TIMEOUT_SECONDS", 0.0)
    finding = run_checks(settings, FakeCluster(None, ENDED.replace("COMPLETED", "NODE_FAIL")))["a node"]
    assert finding.status == FAILED
    assert finding.message.startswith("worker-0 was lost or did not start (NODE_FAIL)")


def test_doctor_fails_on_pending_job_only_if_it_can_never_start(settings: Settings) -> None:
    busy = run_checks(settings, FakeCluster(None, PENDING.format("Resources")), wait=0)["a node"]
    assert (busy.status, busy.message[:21]) == (UNKNOWN, "the job did not start")
    never = run_checks(settings, FakeCluster(None, PENDING.format("PartitionTimeLimit")))["a node"]
    assert never.status == FAILED
    assert "PartitionTimeLimit" in never.message


@pytest.mark.parametrize("host", ["127.0.0.1", "::1"])
def test_doctor_opens_placeholder_listener_if_there_is_no_lighthouse(tmp_path: Path, host: str) -> None:
    if host == "::1" and not has_ipv6():
        skip_for_lack_of("IPv6")
    settings = resolve_settings({"lighthouse_host": host, "outputs": str(tmp_path)}, {})
    with probe_job.lighthouse_or_placeholder(settings) as url:
        assert parse_url(url)[0] == host
        assert connection_problem(url) is None


def has_ipv6() -> bool:
    with contextlib.suppress(OSError), socket.create_server(("::1", 0), family=socket.AF_INET6):
        return True
    return False


@pytest.mark.parametrize(
    ("gigabits", "status", "duration"),
    [(100, OK, "8.2 s"), (25, WARNING, "32.8 s"), (10, WARNING, "1 min 22 s"), (1, WARNING, "13 min 40 s")],
)
def test_doctor_estimates_heal_time_from_measured_bandwidth_and_warns_if_it_is_long(
    settings: Settings, gigabits: int, status: str, duration: str
) -> None:
    facts = {**NODE, **MEASURED, "heal_bytes_per_second": 0.94 * gigabits * 1e9 / 8 / NODE["gpus"]}
    result = probe_job.check_heal_time(settings, facts, "")
    assert result.status == status
    assert f"heals in about {duration}," in result.message
    assert "set `interface`" in result.advice


def test_doctor_does_not_round_a_fast_heal_up_to_one_second(settings: Settings) -> None:
    facts = {**NODE, **MEASURED, "heal_bytes_per_second": 40e9}
    assert "heals in less than 1 s," in probe_job.check_heal_time(settings, facts, "").message


def test_doctor_reports_failed_trial_heal_with_its_error(settings: Settings) -> None:
    result = probe_job.check_heal_time(settings, NODE, "TimeoutError: timed out")
    assert (result.status, result.message) == (FAILED, "the test heal failed: TimeoutError: timed out")


@pytest.mark.parametrize(
    ("error", "advice"),
    [
        ("the image lacks grain: run `make setup` in it", "make setup"),
        ("the image has torchtitan 0.3.0, but the kit needs 0.2.2; run `make setup` in it", "make setup"),
        ("this image has torch 2.9.0, but the kit needs 2.13 to 2.16; use another image", "correct `container`"),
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
