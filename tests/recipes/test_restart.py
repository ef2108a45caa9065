"""A recipe's first start, and its restart from its own checkpoints."""

from __future__ import annotations

import os
import signal

from launcher.common.events.launcher_log import read_recent_events
from launcher.run.module_copies import read_module
from tests.support.waiting import eventually
from tests.support.workspace import Terminal

ADDED_BUFFER = """
import torch
from torchtitan.models.common.decoder import Decoder
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel as recipe

build = Decoder.__init__

def build_with_buffer(self, *args, **kwargs):
    build(self, *args, **kwargs)
    self.register_buffer("scale", torch.ones(8))

Decoder.__init__ = build_with_buffer
"""


def test_recipe_with_a_buffer_that_is_never_initialized_does_not_train(workspace, tmp_path):
    (workspace.root / "added_buffer.py").write_text(ADDED_BUFFER)
    options = "configs/debug-recipe.toml", "--replicas=1", "--recipe=added_buffer:recipe", "--ranks-per-node=1"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--device=cpu", "--", "--training.steps=2")
    assert terminal.wait_for_exit(300) != 0
    assert "init_weights does not set scale" in terminal.text


def test_recipe_waits_for_shards_that_are_briefly_missing(workspace, tmp_path):
    flags = "--training.steps=5000", "--training.seq_len=16", "--checkpoint.enable", "--checkpoint.interval=2"
    options = "configs/debug-recipe.toml", "--replicas=1", "--ranks-per-node=2", "--device=cpu"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--", *flags)

    def events(kind):
        return [event for event in read_recent_events(run.events(0)) if event.kind == kind]

    try:
        run = terminal.run()
        eventually(lambda: run.saved_step() >= 4, 300, "two checkpoints")
        ranks = [event.pid for event in events("start")]
        for pid in ranks:
            os.kill(pid, signal.SIGSTOP)
        shards = list(run.checkpoints.glob("step-*[0-9]/__1_0.distcp"))
        for shard in shards:
            shard.rename(shard.with_suffix(".hidden"))
        os.kill(ranks[0], signal.SIGKILL)
        terminal.wait_for_output("The run has saved, so it does not start over", 200)
        for shard in shards:
            shard.with_suffix(".hidden").rename(shard)
        (loaded,) = eventually(lambda: events("loaded"), 200, "the next attempt loads")
    finally:
        terminal.process.send_signal(signal.SIGINT)
        terminal.wait_for_exit(120)
    assert loaded.step == max(int(shard.parent.name.removeprefix("step-")) for shard in shards)
    assert not list(run.checkpoints.glob("*.damaged"))


def test_ranks_import_the_recipe_that_was_submitted(workspace, tmp_path):
    module = workspace.root / "edited_recipe.py"
    module.write_text("from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel as recipe\n")
    options = "configs/debug-recipe.toml", "--replicas=1", "--recipe=edited_recipe:recipe", "--ranks-per-node=1"
    flags = "--training.steps=2", "--training.seq_len=16"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--device=cpu", "--", *flags)
    run = terminal.run()  # The ranks need seconds to reach the recipe.
    module.write_text("raise SystemExit('the next experiment')\n")

    assert terminal.wait_for_exit(300) == 0, terminal.text
    assert "next experiment" not in read_module(run, "edited_recipe").source.decode()
