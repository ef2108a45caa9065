"""Run `launcher demo` with real training, on its own Slurm sandbox and without Slurm."""

from __future__ import annotations

import json
import os
import re
import shutil
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from tests.support.privileges import (
    OTHER_USERS,
    SLURM,
)
from tests.support.processes import processes_mentioning
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [
    pytest.mark.release,
    pytest.mark.slurm,
    pytest.mark.needs(OTHER_USERS, SLURM),
]


def start_demo(workspace: Workspace, *arguments: str) -> subprocess.Popen[str]:
    return subprocess.Popen(
        [sys.executable, "-m", "launcher", "demo", *arguments],
        cwd=workspace.root,
        env=workspace.env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        start_new_session=True,
    )


def is_cleaned_up(demo: subprocess.Popen[str]) -> bool:
    folder = f"/run/tft-demo-{demo.pid}"
    return not Path(folder).exists() and not processes_mentioning(folder)


def record_only_bad_node(workspace: Workspace, node: str) -> None:
    """Replace the node failures of earlier tests with enough failures of one node that `submit` excludes it."""
    shutil.rmtree(workspace.outputs.nodes, ignore_errors=True)
    workspace.outputs.nodes.mkdir(parents=True)
    failure = {"node": node, "t": time.time(), "why": "Xid 79", "replica": 0, "is_certain": True}
    for run in ("tft-1", "tft-2"):
        (workspace.outputs.nodes / f"{run}.json").write_text(json.dumps({"failures": [failure]}))


@pytest.mark.timeout(600)
def test_demo_run_with_node_loss_ends_with_same_weights_as_undisturbed_run(workspace: Workspace) -> None:
    record_only_bad_node(workspace, "worker-0")
    with start_demo(workspace, "--cluster=slurm") as demo:
        output, _ = demo.communicate(timeout=570)
    assert demo.returncode == 0, output
    assert "Replica 1 is back" in output
    assert "They are the same, bit for bit" in output
    losses = re.findall(r"(step \d0: loss [\d.]+)", output)
    assert losses[:5] == losses[5:], "the intermediate losses must also match"
    report = re.search(r"outputs/torchft/(tft-\d+)/report\.html$", output, re.M)
    assert report, output
    eventually(lambda: is_cleaned_up(demo), 20, "the demo's processes and files are removed")

    run = workspace.outputs.find(report[1])
    survivor, lost = run.log(0, "out").read_text(), run.log(1, "out").read_text()
    assert survivor.count("should_commit=False") <= 1
    assert "flight recorder" not in survivor + lost
    # The requeue did not truncate the log.
    attempts = re.findall(r"^\[[-0-9]+ [:0-9]+\] launching replica 1 \(attempt (\d)\)", lost, re.M)
    assert attempts == ["1", "2"]
    assert "worker-0" not in survivor + lost, "the demo has a spare node even if one is excluded"
    assert "node down" not in "".join(path.read_text() for path in workspace.outputs.nodes.glob("*.json"))


@pytest.mark.timeout(240)
@pytest.mark.parametrize("cluster", ["slurm", "local"])
def test_ctrl_c_stops_demo_and_removes_its_processes_and_sandbox_directory(workspace: Workspace, cluster: str) -> None:
    earlier_runs = [run.name for run in workspace.outputs.runs()]

    def has_tasks() -> bool:
        new = [run for run in workspace.outputs.runs() if run.name not in earlier_runs]
        return any(run.events(0).exists() for run in new)

    with start_demo(workspace, f"--cluster={cluster}") as demo:
        assert demo.stdout is not None
        while "Starting two replica groups" not in demo.stdout.readline():
            assert demo.poll() is None
        eventually(has_tasks, 60, "the run is submitted, and its tasks start")
        os.killpg(demo.pid, signal.SIGINT)
        output, _ = demo.communicate(timeout=90)
    assert demo.returncode == 130, output
    eventually(lambda: is_cleaned_up(demo), 20, "the demo's processes and files are removed")
