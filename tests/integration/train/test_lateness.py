"""Real replica groups continue without a group that has exited or is late."""

from __future__ import annotations

import os
import signal
import time
from collections.abc import Iterator

import pytest

from launcher.train.lateness import DROP_OUT_TIMEOUT_SECONDS
from tests.support.stalled_run import StalledRun, stalled_run

pytestmark = [pytest.mark.release, pytest.mark.torch, pytest.mark.timeout(400)]


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> Iterator[StalledRun]:
    with stalled_run(tmp_path_factory.mktemp("drop-outs"), os.environ, "--device=cpu") as started:
        yield started


@pytest.mark.parametrize(("place", "replica", "rank"), [("data", 1, 1), ("gil", 0, 0), ("message", 1, 0)])
def test_stalled_group_drops_out_of_quorum_and_rejoins(run: StalledRun, place: str, replica: int, rank: int) -> None:
    run.check_drop_out(place, replica, rank)


def test_slow_checkpoint_save_on_one_rank_causes_no_drop_out(run: StalledRun) -> None:
    incidents = len(run.state.incidents)
    with run.stalled("save", (1, 0)):
        time.sleep(2 * DROP_OUT_TIMEOUT_SECONDS)
    run.wait_for_steps(0, 1)
    assert len(run.state.incidents) == incidents


def test_killed_group_restarts_with_same_weights_while_other_group_keeps_running(run: StalledRun) -> None:
    pid = run.events(1, "start")[-1].get("pid")
    os.kill(pid, signal.SIGKILL)
    run.wait_for(lambda: run.state.groups[1].attempt == 2, "the group restarts")
    run.wait_for_steps(0, 1)
    assert run.state.groups[0].attempt == 1
    assert not run.state.weights.first_mismatch
