"""Whole drills, on a run without Slurm: what is broken, and what the monitor says of it.

`test_recovery.py` and `test_network.py` have those that need a Slurm of their own.
`tests/train/test_injected_faults.py` is quick.
"""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from launcher.run import RunDir
from tests.support.workspace import Terminal, Workspace

pytestmark = pytest.mark.release


@pytest.fixture(scope="module")
def run(workspace: Workspace, tmp_path_factory: pytest.TempPathFactory) -> Iterator[RunDir]:
    """Two replica groups of two ranks."""
    groups = ("--device=cpu", "--replicas=2", "--ranks-per-node=2")
    flags = ("--training.steps=1000000", "--checkpoint.enable", "--checkpoint.interval=100")
    log = tmp_path_factory.mktemp("drills") / "terminal"
    terminal = Terminal(workspace, log, "configs/debug-cpu.toml", *groups, "--", *flags)
    terminal.wait_for_output("2 of 2 replica groups")
    yield terminal.run()
    terminal.process.terminate()
    terminal.process.wait(60)


@pytest.mark.timeout(400)
@pytest.mark.parametrize(
    "name", ["kill-rank", "hang", "hang-in-data", "leave-out", "stop", "slow", "out-of-memory", "lighthouse"]
)
def test_a_run_recovers(workspace: Workspace, run: RunDir, name: str) -> None:
    assert "verdict: PASSED" in workspace.launcher("drill", name, run.name, "--yes", timeout=380)


@pytest.mark.timeout(1500)
@pytest.mark.parametrize("name", ["slow-disk", "busy-processor", "slow-save"])
def test_the_monitor_says_why_a_run_is_slower(workspace: Workspace, run: RunDir, name: str) -> None:
    assert "verdict: PASSED" in workspace.launcher("drill", name, run.name, "--yes", timeout=1400)
