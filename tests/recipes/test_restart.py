"""A recipe's restart from its own checkpoints."""

from __future__ import annotations

import os
import signal

from launcher.common.events.launcher_log import read_recent_events
from tests.support.waiting import eventually
from tests.support.workspace import Terminal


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
