"""Groups save outside their schedule for a launcher's signal, and before they retry a faster transport."""

import signal
import time
from functools import partial

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.train.runtime.save_request import SAVE_SIGNAL, save_request
from tests.support.real_groups import STEPS, run_groups

LOCAL_SGD = (
    "--fault_tolerance.semi_sync_method=local_sgd",
    "--fault_tolerance.sync_steps=2",
    "--fault_tolerance.group_size=1",
)


def saved_steps(folder):
    return [step for step, _ in list_checkpoints(folder / "checkpoint")]


def signal_one_rank(rank):
    save_request.install_signal_handler()

    def before_try(step):
        if step == 2 and rank.index == 1:
            signal.raise_signal(SAVE_SIGNAL)

    return rank.train(before_try)


@pytest.mark.parametrize(("flags", "step"), [((), 3), pytest.param(LOCAL_SGD, 4, marks=pytest.mark.release)])
def test_signal_to_one_rank_makes_the_group_save_once_and_train_on(tmp_path, flags, step):
    results = run_groups(tmp_path, signal_one_rank, "--checkpoint.interval=500", *flags, groups=1)
    assert results == [[STEPS, STEPS]]
    assert saved_steps(tmp_path) == [step, STEPS]


def retry_after_two_steps(rank, *, steps):
    """Return the checkpoints that existed at each retry. A CPU has no faster transport, so one is pretended."""
    from launcher.train.exchange.group_network import GroupNetwork
    from launcher.train.membership import checkpoint_catch_up
    from launcher.train.membership.membership import Membership

    checkpoint_catch_up.LISTING_INTERVAL_SECONDS = 0.0
    retry_transport = Membership._retry_transport
    retries = []

    def retry(membership):
        retries.append(saved_steps(rank.folder))
        GroupNetwork.is_retry_due = False
        retry_transport(membership)

    def before_try(step):
        GroupNetwork.is_retry_due = step >= 2 and not retries
        if step == steps // 2:  # On a slow disk, the run would otherwise end before the save.
            rank.components.saves.wait(120)
        time.sleep(0.01)

    Membership._retry_transport = retry
    rank.train(before_try)
    return retries


@pytest.mark.parametrize(
    ("flag", "saved"),
    [("--checkpoint.interval=500", [3]), pytest.param("--checkpoint.no_enable", [], marks=pytest.mark.release)],
)
def test_groups_retry_a_faster_transport_only_after_a_new_checkpoint(tmp_path, flag, saved):
    scenario = partial(retry_after_two_steps, steps=30)
    results = run_groups(tmp_path, scenario, "--training.steps=30", flag, ranks=1, min_quorum=2)
    assert results == [[[saved]]] * 2
