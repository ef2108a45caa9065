"""The example that combines submitit with `launcher run`."""

from __future__ import annotations

import pytest

from tests.production_cluster.cluster import StartCluster


@pytest.mark.release
def test_submitit_example_resumes_after_crash_and_returns_result(start_cluster: StartCluster) -> None:
    cluster = start_cluster(nodes=1, accounting=False)
    output = cluster.run('example=$PWD/examples/with_submitit.py; cd; python "$example" --crash-at 25', timeout=400)
    assert output.splitlines()[-1] == "{'resumed_from': 20, 'steps': 50}"
    assert "simulated crash" in cluster.run("cd; launcher monitor --once tft-1", code=None)
