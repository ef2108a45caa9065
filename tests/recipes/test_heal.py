"""A heal of a torchtitan 0.5 recipe in the built-in trainer."""

from __future__ import annotations

import signal
from pathlib import Path

from tests.support.paths import REPOSITORY
from tests.support.slurm_training import recorded_results
from tests.support.workspace import Terminal, Workspace

RECIPE = """
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel

def tiny(seq_len):
    recipe = llama3_debugmodel(seq_len)
    recipe.model.layers = recipe.model.layers[:2]
    return recipe
"""


def test_killed_group_of_recipe_heals_to_same_weights(workspace: Workspace, tmp_path: Path) -> None:
    """Each group is sharded, and the recipe's module has callbacks that run the model."""
    callbacks = (REPOSITORY / "tests/support/unruly_callbacks.py").read_text()
    (workspace.root / "mine.py").write_text(callbacks + RECIPE)
    flags = "--training.steps=5000", "--training.seq_len=16", "--training.global_batch_size=4"
    options = "configs/debug-recipe.toml", "--replicas=2", "--recipe=mine:tiny", "--ranks-per-node=2", "--device=cpu"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--", *flags)
    try:
        run = terminal.run()
        terminal.wait_for_output("2 of 2 replica groups", 300)
        assert "verdict: PASSED" in workspace.launcher("drill", "kill-rank", run.name, "--yes", timeout=300)
    finally:
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait_for_exit(120)
    assert {len(hashes) for hashes in recorded_results(run)["hash"].values()} == {2}, "one hash per shard"
    assert "mean_logit = " in run.log(1, "out").read_text()
