"""A replica group waits for a node whose Prolog is slow."""

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.waiting import eventually


@pytest.mark.release
def test_ranks_start_together_after_a_five_minute_prolog(start_cluster: StartCluster) -> None:
    timeouts = dict.fromkeys(["MessageTimeout", "BatchStartTimeout", "PrologEpilogTimeout"], 600)
    cluster = start_cluster(nodes=3, accounting=False, AuthInfo="cred_expire=600", SlurmdTimeout=None, **timeouts)
    cluster.set_prolog("sleep 300", "worker-2")
    cluster.run("cd && launcher submit --nodes-per-replica 3 -- bash -c 'touch started-$(hostname); sleep 1000'")

    eventually(lambda: len(list(cluster.home.glob("started-*"))) == 3, 450, "the command starts on all nodes")
    times = [path.stat().st_mtime for path in cluster.home.glob("started-*")]
    assert max(times) - min(times) < 60, "early ranks would time out in the rendezvous"
    assert count_lines("launching", cluster.home / "outputs/torchft/tft-1/tft-1_0.out") == 1
