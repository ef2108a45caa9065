"""Run `launcher doctor` on a real Slurm that is healthy, misconfigured or busy."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from importlib.metadata import version
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
#: Matches the installed torch, whose build may be missing from its metadata.
TORCH = rf"torch {re.escape(version('torch'))}(?:\+\w+)?"


@pytest.fixture
def shell(cluster: Workspace) -> Iterator[Workspace]:
    """A shell for the doctor. Afterward, check that the doctor left no job or file behind."""
    yield cluster
    eventually(lambda: not doctor_jobs(cluster), 30, "the doctor's jobs are gone")
    assert not list(cluster.outputs.torchft.glob(".tft-doctor*"))


def doctor_jobs(shell: Workspace) -> list[str]:
    listed = shell.sh("squeue", "--noheader", "--format=%j").split()
    return [name for name in listed if name.startswith("tft-doctor")]


@pytest.mark.release
@pytest.mark.timeout(240)
def test_doctor_deep_passes_on_healthy_cluster(shell: Workspace) -> None:
    # The nodes must get their settings from the profile alone, not from this shell.
    profile = shell.root / "there.yaml"
    env = {name: shell.env[name] for name in shell.env if name not in ("TFT_ENV", "TFT_DEVICE")}
    profile.write_text(
        f"environment: {shell.env['TFT_ENV']}\ndevice: cpu\nlighthouse_host: 127.0.0.1\ngpus_per_node: 8\n"
    )
    profile_shell = Workspace(shell.root, env)
    output = profile_shell.launcher("doctor", f"--profile={profile}", "--deep", timeout=230)
    assert "ok       nodes: 5 of 5 are up" in output
    assert "ok       submission: Slurm would start it at" in output
    assert len(re.findall(rf"ok       worker-\d: {TORCH} runs on CPU; http://127.0.0.1:", output)) == 2
    assert re.search(
        r"ok       network: 2 ranks reach each other, and each sends [\d.]+ GB/s over TCP during an all-reduce", output
    )
    assert re.search(
        r"ok       heal: a group heals in (less than 1|about [\d.]+) s, and all groups wait for it", output
    )


@pytest.mark.release
@pytest.mark.timeout(180)
def test_doctor_reports_failed_node_check_and_still_measures_network(shell: Workspace) -> None:
    torchrun = f"{Path(sys.executable).parent}/torchrun"
    (shell.root / "my_train.py").touch()
    check = shell.root / "slurm/node-check.sh"
    check.write_text('[ "$SLURM_NODEID" = 0 ] || { echo "nvme0 is worn out"; exit 1; }')
    try:
        command = ("--", torchrun, "--nnodes=2", "--nproc-per-node=1", "my_train.py")
        output = shell.launcher("doctor", "--deep", *command, code=1, timeout=170)
    finally:
        check.unlink()
    assert re.search(r"ok       training: torchrun .* my_train.py; .*/python is Python 3\.\d+ with torch 2", output)
    assert len(re.findall(rf"ok       worker-\d: {TORCH} runs on CPU\n", output)) == 1
    assert re.search(r"failed   worker-\d: slurm/node-check.sh failed: nvme0 is worn out\n +-> drain the node", output)
    assert re.search(r"ok       network: 2 ranks reach each other, and each sends [\d.]+ GB/s", output)
    assert not re.search("lighthouse|quorum|replica", output)


@pytest.mark.release
@pytest.mark.timeout(180)
def test_doctor_reports_wrong_partition_interface_lighthouse_host_and_environment(shell: Workspace) -> None:
    wrong_partition = shell.with_env({"SBATCH_PARTITION": "mian"})
    output = wrong_partition.launcher("doctor", "--no-job", code=1)
    assert "failed   Slurm: partition mian is not available" in output
    # The nodes cannot resolve the lighthouse's host, and lack this network interface.
    settings = {"TFT_INTERFACE": "ib7", "TFT_LIGHTHOUSE_HOST": "nowhere.invalid"}
    output = shell.with_env(settings).launcher("doctor", code=1, timeout=100)
    assert re.search(r"failed   worker-\d: cannot reach http://nowhere.invalid:", output)
    assert re.search(r"failed   worker-\d: has no network interface ib7", output)
    # The virtual environment does not exist on the node.
    output = shell.with_env({"TFT_ENV": "/nowhere"}).launcher("doctor", code=1)
    assert "error: no virtual environment at /nowhere: run 'make setup'" in output


@pytest.mark.release
@pytest.mark.timeout(240)
def test_doctor_reports_broken_environment_on_one_node_and_passes_the_other(shell: Workspace, tmp_path: Path) -> None:
    real_environment = Path(shell.env["TFT_ENV"]).resolve()
    (tmp_path / "lib").symlink_to(real_environment / "lib")
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "python").write_text("#!/bin/sh\necho 'RuntimeError: this node is broken' >&2\nexit 1\n")
    (programs / "python").chmod(0o755)
    break_second_node = f'[ "$SLURM_NODEID" = 0 ] || PATH={programs}:$PATH'
    (programs / "activate").write_text(f"source {real_environment}/bin/activate\n{break_second_node}\n")

    output = shell.with_env({"TFT_ENV": str(tmp_path)}).launcher("doctor", "--deep", code=1, timeout=230)
    assert re.search(r"ok       worker-\d: torch", output)
    assert "the environment does not start on the other node: RuntimeError: this node is broken" in output
    assert "network:" not in output


@pytest.mark.release
@pytest.mark.timeout(240)
def test_doctor_reports_run_that_exceeds_array_size_or_partition_time_limit(shell: Workspace) -> None:
    """Slurm accepts a job whose time limit exceeds the partition's, but never starts it."""
    output = shell.launcher("doctor", "--no-job", "--replicas=1002", code=1)
    assert "Invalid job array specification" in output
    shell.sh("scontrol", "update", "PartitionName=urgent", "MaxTime=60")
    try:
        output = shell.launcher("doctor", "--partition=urgent", "--time-limit=1-00:00:00", code=1)
    finally:
        shell.sh("scontrol", "update", "PartitionName=urgent", "MaxTime=UNLIMITED")
    assert "Slurm would never start this run (PartitionTimeLimit)" in output


@pytest.mark.release
@pytest.mark.timeout(300)
def test_doctor_on_busy_cluster_reports_unknown_and_leaves_no_job(shell: Workspace, sandbox: Sandbox) -> None:
    flags = ["--parsable", "--nodes=5", "--exclusive", "--output=/dev/null", "--wrap=sleep 600"]
    busy = int(shell.sh("sbatch", *flags))
    try:
        eventually(lambda: sandbox.slurm().jobs(busy)[0].state == "RUNNING", 60, "nodes are busy")
        output = shell.launcher("doctor", "--wait=1", code=4)
        assert "unknown  a node: the job did not start within 1 s (" in output
        with subprocess.Popen(
            [sys.executable, "-m", "launcher", "doctor"],
            cwd=shell.root,
            env=shell.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        ) as doctor:
            try:
                eventually(
                    lambda: doctor_jobs(shell), 120, "the doctor's job is pending"
                )  # It imports torchtitan first.
            finally:
                doctor.send_signal(signal.SIGTERM)
            assert doctor.wait(20) == 130
        assert not doctor_jobs(shell)
    finally:
        sandbox.slurm().cancel(busy)
