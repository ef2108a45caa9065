"""A heal of a torchtitan 0.4 recipe in the built-in trainer."""

from __future__ import annotations

import signal
from pathlib import Path

from tests.support.slurm_training import recorded_results
from tests.support.workspace import Terminal, Workspace


def test_killed_group_of_recipe_heals_to_same_weights(workspace: Workspace, tmp_path: Path) -> None:
    flags = "--training.steps=5000", "--training.seq_len=16", "--training.global_batch_size=2"
    options = "configs/debug-recipe.toml", "--replicas=2", "--ranks-per-node=1", "--device=cpu"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--", *flags)
    try:
        run = terminal.run()
        terminal.wait_for_output("2 of 2 replica groups", 300)
        assert "verdict: PASSED" in workspace.launcher("drill", "kill-rank", run.name, "--yes", timeout=300)
    finally:
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait_for_exit(120)
    assert {len(hashes) for hashes in recorded_results(run)["hash"].values()} == {1}
