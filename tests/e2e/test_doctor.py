"""The doctor on a real Slurm: all is well, then something is not, and no node is free."""

from __future__ import annotations

import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm


@pytest.fixture
def shell(cluster: Workspace) -> Iterator[Workspace]:
    """A shell in which the doctor is called; it leaves no job and no file behind."""
    yield cluster
    eventually(lambda: not doctors_jobs(cluster), 30, "the doctor's jobs are gone")
    assert not list(cluster.outputs.torchft.glob(".tft-doctor*"))


def doctors_jobs(shell: Workspace) -> list[str]:
    listed = shell.sh("squeue", "--noheader", "--format=%j").split()
    return [name for name in listed if name.startswith("tft-doctor")]


@pytest.mark.timeout(240)
def test_two_nodes_are_well(shell: Workspace) -> None:
    # What a node must know comes from the profile alone, and not from this shell.
    profile = shell.root / "there.yaml"
    here = {name: shell.env[name] for name in shell.env if name not in ("TFT_ENV", "TFT_DEVICE")}
    profile.write_text(
        f"environment: {shell.env['TFT_ENV']}\ndevice: cpu\nlighthouse_host: 127.0.0.1\ngpus_per_node: 8\n"
    )
    there = Workspace(shell.root, here)
    told = there.launcher("doctor", f"--profile={profile}", "--deep", timeout=230)
    assert "ok       nodes: 5 of 5 are up" in told
    assert "ok       submission: Slurm would start it at" in told
    assert len(re.findall(r"ok       worker-\d: torch 2.13.0\+cpu runs on CPU; http://127.0.0.1:", told)) == 2
    assert re.search(
        r"ok       network: 2 ranks reach each other, and each sends [\d.]+ GB/s over TCP during an all-reduce", told
    )
    assert re.search(r"heals in about \d+ s, and all groups wait for it", told)


@pytest.mark.release
@pytest.mark.timeout(180)
def test_a_torchrun_command_and_a_node_that_is_unfit(shell: Workspace) -> None:
    """No rank would start where the site's own check fails. The network is measured nevertheless."""
    torchrun = f"{Path(sys.executable).parent}/torchrun"
    (shell.root / "my_train.py").touch()
    check = shell.root / "slurm/node-check.sh"
    check.write_text('[ "$SLURM_NODEID" = 0 ] || { echo "nvme0 is worn out"; exit 1; }')
    try:
        words = ("--", torchrun, "--nnodes=2", "--nproc-per-node=1", "my_train.py")
        told = shell.launcher("doctor", "--deep", *words, code=1, timeout=170)
    finally:
        check.unlink()
    assert re.search(r"ok       training: torchrun .* my_train.py; .*/python is Python 3\.\d+ with torch 2", told)
    assert len(re.findall(r"ok       worker-\d: torch 2.13.0\+cpu runs on CPU\n", told)) == 1
    assert re.search(r"failed   worker-\d: slurm/node-check.sh failed: nvme0 is worn out\n +-> drain the node", told)
    assert re.search(r"ok       network: 2 ranks reach each other, and each sends [\d.]+ GB/s", told)
    assert not re.search("lighthouse|quorum|replica", told)


@pytest.mark.release
@pytest.mark.timeout(180)
def test_what_is_broken_is_told_with_advice(shell: Workspace) -> None:
    there = shell.with_env({"SBATCH_PARTITION": "mian"})
    told = there.launcher("doctor", "--no-job", code=1)
    assert "failed   Slurm: partition mian is not available" in told
    # Nodes cannot find the lighthouse, and have no such network interface.
    settings = {"TFT_INTERFACE": "ib7", "TFT_LIGHTHOUSE_HOST": "nowhere.invalid"}
    told = shell.with_env(settings).launcher("doctor", code=1, timeout=100)
    assert re.search(r"failed   worker-\d: cannot reach http://nowhere.invalid:", told)
    assert re.search(r"failed   worker-\d: has no network interface ib7", told)
    # An environment that a node does not have.
    told = shell.with_env({"TFT_ENV": "/nowhere"}).launcher("doctor", code=1)
    assert "error: no virtual environment at /nowhere: run 'make setup'" in told


@pytest.mark.release
@pytest.mark.timeout(240)
def test_a_broken_node_says_nothing_of_the_other_one(shell: Workspace, tmp_path: Path) -> None:
    usual = Path(shell.env["TFT_ENV"]).resolve()
    (tmp_path / "lib").symlink_to(usual / "lib")
    programs = tmp_path / "bin"
    programs.mkdir()
    (programs / "python").write_text("#!/bin/sh\necho 'RuntimeError: this node is broken' >&2\nexit 1\n")
    (programs / "python").chmod(0o755)
    of_second_node = f'[ "$SLURM_NODEID" = 0 ] || PATH={programs}:$PATH'
    (programs / "activate").write_text(f"source {usual}/bin/activate\n{of_second_node}\n")

    told = shell.with_env({"TFT_ENV": str(tmp_path)}).launcher("doctor", "--deep", code=1, timeout=230)
    assert re.search(r"ok       worker-\d: torch", told)
    assert "the environment does not start on the other node: RuntimeError: this node is broken" in told
    assert "network:" not in told


@pytest.mark.release
@pytest.mark.timeout(240)
def test_limits_of_slurm_are_found(shell: Workspace) -> None:
    """Slurm accepts a job with a time limit that is too long, and never starts it."""
    told = shell.launcher("doctor", "--no-job", "--replicas=1002", code=1)
    assert "Invalid job array specification" in told
    shell.sh("scontrol", "update", "PartitionName=urgent", "MaxTime=60")
    try:
        told = shell.launcher("doctor", "--partition=urgent", "--time-limit=1-00:00:00", code=1)
    finally:
        shell.sh("scontrol", "update", "PartitionName=urgent", "MaxTime=UNLIMITED")
    assert "Slurm would never start this run (PartitionTimeLimit)" in told


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_busy_cluster_is_no_failure_and_is_not_waited_for(shell: Workspace, sandbox: Sandbox) -> None:
    flags = ["--parsable", "--nodes=5", "--exclusive", "--output=/dev/null", "--wrap=sleep 600"]
    busy = int(shell.sh("sbatch", *flags))
    try:
        eventually(lambda: sandbox.slurm().jobs(busy)[0].state == "RUNNING", 60, "nodes are busy")
        told = shell.launcher("doctor", "--wait=1", code=4)
        assert "unknown  a node: the job did not start within 1 s (" in told
        with subprocess.Popen(
            [sys.executable, "-m", "launcher", "doctor"],
            cwd=shell.root,
            env=shell.env,
            stdin=subprocess.DEVNULL,
            stdout=subprocess.DEVNULL,
        ) as doctor:
            try:
                eventually(lambda: doctors_jobs(shell), 120, "its job waits")  # It imports torchtitan first.
            finally:
                doctor.send_signal(signal.SIGTERM)
            assert doctor.wait(20) == 130
        assert not doctors_jobs(shell)
    finally:
        sandbox.slurm().cancel(busy)
