"""What `submit` starts and refuses."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.project_paths import SCRIPT_JOB
from launcher.tools.sandbox import Sandbox
from tests.support.processes import processes_mentioning
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm


def run_of(said: str) -> str:
    return next(line for line in said.splitlines() if line.startswith("run tft-"))[4:].split(":")[0]


@pytest.fixture
def shell(cluster: Workspace, hostile_dir: Path) -> Workspace:
    return cluster.with_env({"TFT_OUTPUTS": str(hostile_dir / "out"), "TFT_LIGHTHOUSE_HOST": "127.0.0.1"})


@pytest.mark.timeout(240)
def test_two_runs_have_two_lighthouses_and_a_refused_one_leaves_none(shell: Workspace, sandbox: Sandbox) -> None:
    # A script, because there is no model to check, which takes seconds.
    words = ["submit", "--script=examples/same_weights.py", "--replicas=1", "--sbatch-flags=--hold"]
    first, second = (shell.launcher(*words) for _ in range(2))
    urls = {line.split(" (")[0] for said in (first, second) for line in said.splitlines()
            if line.startswith("lighthouse up")}  # fmt: skip
    assert len(urls) == 2
    refused = shell.launcher(*words[:-1], "--sbatch-flags=--constraint=nowhere", code=1)
    assert "Slurm refuses the job" in refused
    assert "its lighthouse was stopped" in refused
    for said in (first, second):
        shell.launcher("cancel", run_of(said), timeout=120)
    eventually(lambda: not processes_mentioning(shell.env["TFT_OUTPUTS"]), 60, "no lighthouse is left")
    assert sandbox.slurm().submitted_arrays(str(shell.root), SCRIPT_JOB) == {}
