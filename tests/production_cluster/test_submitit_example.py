"""The examples that submit jobs from Python."""

from __future__ import annotations

import re

import pytest

from tests.production_cluster.cluster import StartCluster


@pytest.mark.release
def test_submitit_example_resumes_after_crash_and_returns_result(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    output = cluster.run('example=$PWD/examples/with_submitit.py; cd; python "$example" --crash-at 25', timeout=400)
    assert output.splitlines()[-1] == "{'resumed_from': 20, 'steps': 50}"
    assert "simulated crash" in cluster.run("cd; launcher monitor --once tft-1", code=None)


@pytest.mark.release
@pytest.mark.timeout(600)
def test_sweep_example_prints_a_loss_for_each_learning_rate(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=3, trainer=True)
    output = cluster.run("python examples/sweep.py", timeout=550)
    losses = re.findall(r"(?m)^tft-\d+  lr \S+: .*?(\d+\.\d+)", output)
    assert len(set(losses)) == 3, output
