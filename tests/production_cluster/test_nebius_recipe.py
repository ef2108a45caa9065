"""The commands that the manual gives for each step of Nebius's torchft recipe, run by an ordinary user."""

import re

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually

pytestmark = pytest.mark.release

PAGE = REPOSITORY / "docs" / "guides" / "nebius-recipe.md"
EXAMPLE_JOB_ID = "53"
COMMIT = r'"committed": ?true'
LONG_RUN = "export TFT_MIN_STEP_SECONDS=0.5 TFT_EXTRA_ARGS='--training.steps 5000'\n"


def documented_commands() -> dict[str, str]:
    """Return the command in the second column of the page's table for each step."""
    without_links = re.sub(r"\[([^\]]+)\]\([^)]+\)", r"\1", PAGE.read_text())
    return dict(re.findall(r"(?m)^\| ([^|]+) \| `([^`]+)` \|", without_links))


def submitted_job(sbatch_output: str) -> str:
    return sbatch_output.split()[-1]


def test_documented_nebius_recipe_commands_train_and_recover_from_node_loss(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=2, trainer=True, accounting=False)
    commands = documented_commands()
    for step in ("Install", "Get the tokenizer", "Get the data (required)"):
        assert commands.pop(step) in (REPOSITORY / "README.md").read_text(), "the README's test runs the setup"

    job = submitted_job(
        cluster.run("export TFT_EXTRA_ARGS='--training.steps 3'\n" + commands.pop("Train without torchft"))
    )
    cluster.wait_for_state(job, "COMPLETED", 240)

    cluster.run(commands.pop("Start the lighthouse"))
    job = submitted_job(cluster.run(LONG_RUN + commands.pop("Train with two groups")))
    cluster.run(f"{commands.pop('Watch the quorum')} >~/monitor.log 2>&1 &", on="login-1")
    monitor = cluster.home / "monitor.log"
    run = cluster.outputs.run_for_array(int(job))
    eventually(lambda: all(count_lines(COMMIT, run.events(group)) for group in (0, 1)), 240, "both groups train")

    cluster.root(commands.pop("Take a node down").removeprefix("sudo "))
    eventually(lambda: count_lines("1 of 2 replica groups; replica . LOST", monitor), 120, "the monitor shows the loss")
    cluster.root(commands.pop("Bring the node back").removeprefix("sudo "))
    eventually(lambda: count_lines("replica . RECOVERED", monitor), 240, "the monitor shows the recovery")

    assert cluster.run(commands.pop("Read a group's log").replace(EXAMPLE_JOB_ID, job))
    cluster.run(commands.pop("Stop the run").replace(EXAMPLE_JOB_ID, job))
    eventually(lambda: not cluster.queue(), 120, "the queue is empty")
    cluster.run(commands.pop("Stop the lighthouse"))
    assert commands == {}, "the page has steps that this test does not run"


def test_job_script_trains_with_stock_torchft_lighthouse_as_in_nebius_recipe(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=2, trainer=True, accounting=False)
    cluster.run("torchft_lighthouse --min_replicas 1 --quorum_tick_ms 100 --join_timeout_ms 10000 >~/stock.log 2>&1 &")

    job = submitted_job(cluster.run(LONG_RUN + documented_commands()["Train with two groups"]))

    run = cluster.outputs.run_for_array(int(job))
    eventually(lambda: all(count_lines(COMMIT, run.events(group)) for group in (0, 1)), 240, "both groups train")
    assert count_lines("Quorum!", cluster.home / "stock.log")
