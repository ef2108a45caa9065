"""`submit` starts one lighthouse per run, and stops it if Slurm rejects the job."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.project_paths import SCRIPT_JOB
from launcher.tools.sandbox import Sandbox
from tests.support.processes import processes_mentioning
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm


def run_name(output: str) -> str:
    return next(line for line in output.splitlines() if line.startswith("run tft-"))[4:].split(":")[0]


@pytest.fixture
def shell(cluster: Workspace, hostile_dir: Path) -> Workspace:
    return cluster.with_env({"TFT_OUTPUTS": str(hostile_dir / "out"), "TFT_LIGHTHOUSE_HOST": "127.0.0.1"})


@pytest.mark.release
@pytest.mark.timeout(240)
def test_each_run_gets_own_lighthouse_and_rejected_submission_leaves_none(shell: Workspace, sandbox: Sandbox) -> None:
    # A script needs no model check, which would take seconds.
    arguments = ["submit", "--script=examples/same_weights.py", "--replicas=1", "--sbatch-flags=--hold"]
    first, second = (shell.launcher(*arguments) for _ in range(2))
    urls = {line.split(" (")[0] for output in (first, second) for line in output.splitlines()
            if line.startswith("lighthouse up")}  # fmt: skip
    assert len(urls) == 2
    rejection = shell.launcher(*arguments[:-1], "--sbatch-flags=--constraint=nowhere", code=1)
    assert "Slurm refuses the job" in rejection
    assert "its lighthouse was stopped" in rejection
    for output in (first, second):
        shell.launcher("cancel", run_name(output), timeout=120)
    eventually(lambda: not processes_mentioning(shell.env["TFT_OUTPUTS"]), 60, "no lighthouse is left")
    assert sandbox.slurm().submitted_arrays(str(shell.root), SCRIPT_JOB) == {}
