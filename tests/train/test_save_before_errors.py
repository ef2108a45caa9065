"""A group whose weights are intact saves them before an error ends it, even if only one rank has that error."""

import time

import pytest

from launcher.checkpoints import retention
from launcher.checkpoints.on_disk import list_checkpoints
from tests.support.real_groups import run_groups
from tests.support.waiting import eventually

pytestmark = pytest.mark.release

LOCAL_SGD = (
    "--fault_tolerance.semi_sync_method=local_sgd",
    "--fault_tolerance.sync_steps=3",
    "--fault_tolerance.group_size=1",
)


def describe_exit(rank, before_try):
    try:
        return rank.train(before_try)
    except (SystemExit, OSError) as error:
        return str(error)


def fail_quorum_request_of_one_rank(rank):
    def fail(request):
        raise OSError("http2 error")

    def before_try(step):
        if step == 3:
            rank.membership._quorum_each_step = True
            if rank.index == 1:
                rank.membership.manager._quorum_rpc = fail

    return describe_exit(rank, before_try)


@pytest.mark.parametrize(("flags", "step"), [((), 4), (LOCAL_SGD, 6)], ids=["hsdp", "local_sgd"])
def test_group_saves_before_a_failed_quorum_request_ends_it(tmp_path, flags, step):
    flags = ("--checkpoint.interval=500", "--training.steps=20", *flags)
    assert run_groups(tmp_path, fail_quorum_request_of_one_rank, *flags, groups=1) == [["0", "http2 error"]]
    checkpoint = tmp_path / "checkpoint" / f"step-{step}"
    assert list_checkpoints(checkpoint.parent) == [(step, checkpoint)]
    assert retention.find_survivors(checkpoint.parent).last_good == checkpoint


def corrupt_gradients_of_one_rank(rank):
    import torch

    from launcher.train.exchange.group_network import GroupNetwork

    def before_try(step):
        if step == 3 and rank.index == 1:
            GroupNetwork.checksum = property(lambda network: torch.tensor(1))

    return describe_exit(rank, before_try)


def test_groups_save_before_repeated_corruption_ends_them_all(tmp_path):
    results = run_groups(tmp_path, corrupt_gradients_of_one_rank, "--checkpoint.interval=500", min_quorum=2)
    for first_rank, second_rank in results:
        assert first_rank == "0"
        assert "corrupted in transit" in second_rank
    assert [step for step, _ in list_checkpoints(tmp_path / "checkpoint")] == [3]


def lose_port_of_the_only_holder(rank):
    has_trained = rank.folder / "has-trained"

    def before_try(step):
        if rank.group == 1:
            raise SystemExit("the joiner trains")
        if step > 0:
            has_trained.touch()
            time.sleep(0.2)
        if rank.index == 1:
            policy = rank.components.network._policy
            policy._active_devices = {"mlx5_0"}
            policy.record_failed_heal()

    if rank.group == 1:
        eventually(has_trained.exists, 60, "the first group has trained alone")
    return describe_exit(rank, before_try), rank.membership.manager.current_step()


def test_only_holder_saves_before_it_moves_because_of_a_lost_port(tmp_path):
    flags = ("--checkpoint.interval=500", "--training.steps=400")
    holder, _ = run_groups(tmp_path, lose_port_of_the_only_holder, *flags, start_wait=0)
    (first_exit, step), (second_exit, _) = holder
    assert first_exit == "0"
    assert "InfiniBand link lost on mlx5_0" in second_exit
    assert [saved for saved, _ in list_checkpoints(tmp_path / "checkpoint")] == [step]
