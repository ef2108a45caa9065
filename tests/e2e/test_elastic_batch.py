"""An elastic run loses a replica group, and `submit --replay` repeats it with another number of groups."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest

from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.release, pytest.mark.timeout(600)]
STEPS, SEQ_LEN = 60, 32

#: Imported by every rank. Group 1 is killed in step 5, and returns after step 6 but before the run has finished.
LOSE_A_GROUP = """
import os, pathlib, time
import tiny_llama
from launcher.train.membership.membership import Membership
from launcher.train.step.micro_batches import MicroBatchLoader

original, original_join = MicroBatchLoader.iter_step, Membership.join

def join(membership):
    while os.environ["TFT_ATTEMPT"] == "2" and not os.path.exists("smaller-steps"):
        time.sleep(0.1)
    original_join(membership)

def iter_step(batches, step, numbers):
    if os.environ["NUM_REPLICA_GROUPS"] == "3":
        if step == 4 and (os.environ["REPLICA_GROUP_ID"], os.environ["TFT_ATTEMPT"]) == ("1", "1"):
            os.kill(os.getpid(), 9)
        if batches.size(step) < batches.count:
            time.sleep(1.5)
        if step == 6:
            pathlib.Path("smaller-steps").touch()
    return original(batches, step, numbers)

MicroBatchLoader.iter_step, Membership.join = iter_step, join
"""


def train(workspace: Workspace, log: Path, *options: str) -> tuple[str, dict[str, Any]]:
    """Train to the end, and return the run's name and the monitor's JSON output."""
    terminal = Terminal(workspace, log, *options)
    try:
        assert terminal.wait_for_exit(280) == 0, terminal.text
    finally:
        terminal.process.terminate()
    name = terminal.run().name
    return name, json.loads(workspace.launcher("monitor", name, "--once", "--json"))


def test_replay_option_reproduces_weights_of_elastic_batch_run_that_lost_a_group(
    workspace: Workspace, tmp_path: Path
) -> None:
    (workspace.root / "lose_a_group.py").write_text(LOSE_A_GROUP)
    options = ("configs/debug-cpu.toml", "--device=cpu", "--ranks-per-node=1", "--replicas=3")
    flags = ("--experimental.custom_import=lose_a_group", f"--training.steps={STEPS}")
    elastic = ("--micro-batches-per-group=1", "--batch-schedule=elastic")
    name, run = train(workspace, tmp_path / "elastic", *options, *elastic, "--", *flags)
    rejoined = re.fullmatch(r"1:3,5:2,(\d+):3", run["batch_schedule"])
    assert rejoined, run["batch_schedule"]
    assert run["training"]["tokens"] == (3 * STEPS - (int(rejoined[1]) - 5)) * SEQ_LEN
    assert len(re.findall(r"(?m)^\d+  .*from token", workspace.launcher("text", name, "--step=5"))) == 2

    _, replay = train(workspace, tmp_path / "replay", f"--replay={name}", "--replicas=2")
    assert replay["fingerprint_step"] == STEPS
    for key in ("fingerprint", "fingerprint_step", "batch_schedule"):
        assert replay[key] == run[key]
