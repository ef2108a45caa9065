"""Resume a recipe's run.

``tests/formats/2.0.0-recipe.tar.xz`` contains a run of two groups that version 2.0.0 stored on Slurm, with torchtitan
0.4 in the environment ``.env-recipes``. It lacks its copy of the kit, and zeros replace its key.
"""

import json

import pytest

from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import unpack
from tests.support.workspace import Terminal

#: The losses of the next two steps when version 2.0.0 resumes the stored run.
NEXT_LOSSES = {21: 3.497621238231659, 22: 3.4916962385177612}


@pytest.mark.timeout(300)
def test_run_of_torchtitan_0_4_resumes_with_the_same_losses_and_one_version_warning(workspace, tmp_path):
    unpack(REPOSITORY / "tests" / "formats" / "2.0.0-recipe.tar.xz", workspace.root)
    options = "--resume=tft-54381672", "--replicas=1", "--device=cpu"
    terminal = Terminal(workspace, tmp_path / "terminal", *options, "--", "--training.steps=22")

    assert terminal.wait_for_exit(200) == 0, terminal.text
    run = terminal.run()
    events = map(json.loads, run.events(0).read_text().splitlines())
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "metrics"}
    assert losses == pytest.approx(NEXT_LOSSES, rel=1e-5)
    assert "was saved: torchtitan (0.5.0 instead of 0.4.0). " in terminal.text

    options = f"--resume={run.name}", "--cluster=local", "--dry-run"
    plan = workspace.launcher("submit", *options, "--", "--training.steps=24")
    assert "at step 23" in plan
    assert "changed since" not in plan, "the environment has not changed since the second run"
