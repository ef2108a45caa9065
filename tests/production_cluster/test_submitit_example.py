"""The examples that use submitit."""

from __future__ import annotations

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.waiting import eventually


@pytest.mark.release
def test_submitit_example_resumes_after_crash_and_returns_result(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    output = cluster.run('example=$PWD/examples/with_submitit.py; cd; python "$example" --crash-at 25', timeout=400)
    assert output.splitlines()[-1] == "{'resumed_from': 20, 'steps': 50}"
    assert "simulated crash" in cluster.run("cd; launcher monitor --once tft-1", code=None)


@pytest.mark.release
@pytest.mark.timeout(600)
def test_groups_from_map_array_survive_a_lost_node_and_save_on_cancel(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, trainer=True)
    cluster.run("launcher lighthouse up --detach")
    name = cluster.run(
        "export TFT_MIN_STEP_SECONDS=1 TFT_EXTRA_ARGS='--training.steps 5000 --checkpoint.enable'\n"
        "python examples/groups_with_submitit.py"
    ).split()[-1]
    assert name == "tft-1"
    run = cluster.outputs.run_for_array(1)
    eventually(lambda: count_lines('"committed": ?true', run.events(1)), 240, "both groups train")

    cluster.root(f"scontrol update nodename={cluster.job('1_1', '%N')} state=down reason=drill")
    eventually(lambda: count_lines('"kind": ?"heal"', run.events(1)), 240, "the requeued group heals")
    cluster.run(f"launcher cancel {name}", timeout=200)
    assert list(run.checkpoints.glob("step-*/.metadata"))
