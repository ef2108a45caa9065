"""``--max-skipped-steps`` with real replica groups."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.workspace import Terminal, Workspace

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]

#: Imported by every rank. Steps 4 and 5 have NaN gradients, and group 1 is killed while it repeats step 4.
POISON = """
import os, pathlib, time
import torch
import tiny_llama
from launcher.train.step.micro_batches import MicroBatchLoader

original_each, steps = MicroBatchLoader.iter_step, []

def each(batches, step, numbers):
    steps.append(step + 1)
    if steps.count(4) == 2 and (os.environ["REPLICA_GROUP_ID"], os.environ["TFT_ATTEMPT"]) == ("1", "1"):
        os.kill(os.getpid(), 9)
    if os.environ["TFT_ATTEMPT"] == "2":
        pathlib.Path("rejoined").touch()
    if os.environ["NUM_REPLICA_GROUPS"] == "2" and step > 5 and not os.path.exists("rejoined"):
        time.sleep(2)  # the run must not finish before group 1 is back
    return original_each(batches, step, numbers)

def poison(module, inputs, output):
    if isinstance(module, torch.nn.RMSNorm) and steps and steps[-1] in (4, 5):
        return output * float("nan")

MicroBatchLoader.iter_step = each
torch.nn.modules.module.register_module_forward_hook(poison)
"""


def train(workspace: Workspace, log: Path, *options: str) -> str:
    """Train to the end, and return the output together with the log of group 0."""
    (workspace.root / "poison.py").write_text(POISON)
    flags = ("--experimental.custom_import=poison", "--training.steps=60")
    options = ("configs/debug-cpu.toml", "--device=cpu", "--max-skipped-steps=2", *options)
    terminal = Terminal(workspace, log, *options, "--", *flags)
    try:
        assert terminal.wait_for_exit(240) == 0, terminal.text
    finally:
        terminal.process.terminate()
    return terminal.text + terminal.run().log(0, "out").read_text()


def test_group_killed_while_retrying_nan_step_recovers_and_weights_match_undisturbed_run(
    workspace: Workspace, tmp_path: Path
) -> None:
    undisturbed = train(workspace, tmp_path / "one", "--replicas=1")
    killed = train(workspace, tmp_path / "two", "--replicas=2")

    assert "replica 1 RECOVERED" in killed
    assert "WARNING step_skipped: step 5 was skipped" in killed
    assert "WEIGHTS DIFFER" not in killed
    assert len({re.findall(r"weights after step 60: (\w+)", text)[0] for text in (undisturbed, killed)}) == 1


def test_diloco_group_skips_non_finite_step_and_finishes(workspace: Workspace, tmp_path: Path) -> None:
    output = train(workspace, tmp_path / "log", "--replicas=1", "--method=diloco")
    assert "step 5 was skipped" in output
    assert "weights after step 60" in output
