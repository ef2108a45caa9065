"""A group with two copies of the model all-reduces once per step, unless that could change its result."""

from __future__ import annotations

from collections import Counter
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist

from launcher.train.gradients.shards import local_shard
from launcher.train.step.long_steps import StepInterruptedError
from tests.support.real_groups import run_groups
from tests.support.short_training import METHOD_FLAGS

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default"), pytest.mark.timeout(600)]

RANKS = 4
STEPS = 2
#: A step of this length has a check for interruptions after eight micro-batches.
MICRO_BATCHES = 17
FLAGS = (
    "--parallelism.data_parallel_replicate_degree=2",
    f"--training.global_batch_size={RANKS * MICRO_BATCHES}",
    f"--training.steps={STEPS}",
    "--checkpoint.no_enable",
)
SHORT_STEPS = f"--training.global_batch_size={RANKS * 4}"


def train(rank):
    """Return how often the last step all-reduced this rank's gradients, and the final weights."""
    parts = rank.components
    copies = parts.model.dims.get_mesh("dp_replicate").get_group()
    all_reduce = dist.all_reduce
    sent = Counter()

    def count(tensor, *arguments, group=None, **options):
        sent[group] += tensor.numel()
        return all_reduce(tensor, *arguments, group=group, **options)

    with patch.object(dist, "all_reduce", count):
        rank.train(lambda step: sent.clear())
    weights = torch.cat([local_shard(each).detach().flatten() for each in parts.model.parameters()])
    return round(sent[copies] / len(weights), 1), weights.tolist()


def train_one_group(folder, scenario, *flags):
    ((first, *_),) = run_groups(folder, scenario, *FLAGS, *flags, groups=1, ranks=RANKS)
    return first


@pytest.fixture(scope="module")
def deferred(tmp_path_factory):
    return train_one_group(tmp_path_factory.mktemp("deferred"), train)


def test_step_all_reduces_once_and_gives_the_weights_of_the_fixed_order_up_to_rounding(deferred, tmp_path):
    passes, weights = deferred
    ordered_passes, ordered_weights = train_one_group(tmp_path, train, "--debug.deterministic")

    assert (passes, ordered_passes) == (1, MICRO_BATCHES)
    assert weights == pytest.approx(ordered_weights, abs=1e-5)


def train_with_interruption(rank):
    from launcher.train.membership.membership import Membership

    checks = []

    def interrupt_once(membership):
        checks.append(membership)
        if len(checks) == 2:
            raise StepInterruptedError

    with patch.object(Membership, "interrupt_step_if_due", interrupt_once):
        result = train(rank)
    assert len(checks) == STEPS + 1
    return result


def test_interrupted_step_leaves_no_partial_sum(deferred, tmp_path):
    assert train_one_group(tmp_path, train_with_interruption) == deferred


def test_conventional_job_that_validates_gives_the_same_weights(deferred, tmp_path):
    validation = (
        "--validation.enable",
        f"--validation.dataset_path={tmp_path / 'data'}",
        "--validation.seq_len=16",
        "--validation.freq=1",
        "--validation.steps=1",
    )
    assert train_one_group(tmp_path, train, "--fault_tolerance.no_enable", *validation) == deferred


def test_custom_forward_pass_on_any_rank_keeps_all_ranks_from_deferring(tmp_path):
    passes, _ = train_one_group(tmp_path, train, SHORT_STEPS, "--experimental.custom_import=tests.train.hooked_rank")
    assert passes == 4


@pytest.mark.release
def test_diloco_group_all_reduces_once_per_step(tmp_path):
    flags = (*METHOD_FLAGS["diloco"], "--fault_tolerance.group_size=1", "--fault_tolerance.process_group=gloo")
    passes, _ = train_one_group(tmp_path, train, SHORT_STEPS, *flags, "--training.steps=4")
    assert passes == 1


@pytest.mark.release
def test_deterministic_group_gives_the_weights_of_two_groups(tmp_path):
    flags = (*FLAGS, SHORT_STEPS, "--debug.deterministic")
    (alone,) = run_groups(tmp_path / "one", train, *flags, groups=1, ranks=RANKS)
    first, _ = run_groups(tmp_path / "two", train, *flags, min_quorum=2, ranks=RANKS)
    assert [weights for _, weights in first] == [weights for _, weights in alone]
