"""Run complete drills on a local run, and check their verdicts.

The recovery and network tests cover the drills that require Slurm.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from launcher.run.directory import RunDir
from tests.support.workspace import Terminal, Workspace

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def run(workspace: Workspace, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunDir]:
    """A local run with two replica groups of two ranks each."""
    groups = ("--device=cpu", "--replicas=2", "--ranks-per-node=2")
    flags = ("--training.steps=1000000", "--checkpoint.enable", "--checkpoint.interval=100")
    log = tmp_path_factory.mktemp("drills") / "terminal"
    terminal = Terminal(workspace, log, "configs/debug-cpu.toml", *groups, "--", *flags)
    terminal.wait_for_output("2 of 2 replica groups")
    yield terminal.run()
    terminal.process.terminate()
    terminal.wait_for_exit(60)


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "name", ["kill-rank", "hang", "hang-in-data", "leave-out", "stop", "slow", "out-of-memory", "lighthouse"]
)
def test_run_recovers_from_drill(workspace: Workspace, run: RunDir, name: str) -> None:
    assert "verdict: PASSED" in workspace.launcher("drill", name, run.name, "--yes", timeout=380)


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name", ["slow-disk", "busy-processor", "slow-save"])
def test_monitor_reports_cause_of_slowdown_drill(workspace: Workspace, run: RunDir, name: str) -> None:
    assert "verdict: PASSED" in workspace.launcher("drill", name, run.name, "--yes", timeout=1400)
