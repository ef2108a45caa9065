"""The invariants of a heal hold between groups with real managers and gloo."""

from __future__ import annotations

import math
import random
import weakref
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch

from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.torchft_adapter import MemberClaim
from launcher.common.protocol.transport import Transport
from launcher.train.membership import heal, heal_wait, state_layout
from launcher.train.quorum.collectives import StepFailedError
from launcher.train.quorum.stand_ins import choose_heal_sources
from tests.support.healing_groups import heal_all, on_message

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def flip_two_bits(sent):
    """Corrupt a message in a way that would cancel out in an XOR of its words."""
    sent[:16:8] ^= 1


@pytest.mark.parametrize("seed", range(8))
def test_failed_heal_spoils_no_state_that_is_worth_keeping_and_can_be_repeated(make_groups, seed):
    rng = random.Random(seed)
    steps = [3, rng.choice([0, 1]), *rng.choices([0, 1, 3], k=rng.randrange(3))]
    rng.shuffle(steps)
    groups = make_groups(*steps)
    corrupts, failing_message = seed % 2, rng.randrange(16)
    victim = groups[steps.index(3)] if corrupts else rng.choice(groups)

    def fail_once(number, sent):
        assert len(sent) <= 1000, "the buffer must not grow with the number of receivers"
        if number == failing_message:
            if not corrupts:
                raise ConnectionError
            sent[rng.randrange(len(sent))] ^= 1 << rng.randrange(8)

    on_message(victim, fail_once)
    assert {type(error) for error in heal_all(groups)} == {StepFailedError}
    for group in groups:
        assert group.healer.has_partial_state == (group.step == 0)
        assert group.healer.has_partial_state or group.has_state_of(group.step)

    assert not any(heal_all(groups))
    assert all(group.has_state_of(3) and not group.healer.has_partial_state for group in groups)


@pytest.mark.parametrize("seed", range(20))
def test_all_ranks_plan_the_fewest_waves_in_which_only_holders_send_and_each_to_one_receiver(seed):
    rng = random.Random(seed)
    size = rng.randint(2, 64)
    first_holders = rng.sample(range(size), rng.choice([1, rng.randrange(1, size)]))
    claims = [MemberClaim(step=int(member in first_holders), weights_digest=0) for member in range(size)]
    quorum = SimpleNamespace(decode_claims=lambda: claims, max_step=1)
    for rank in range(8):
        waves = heal.plan_waves(choose_heal_sources(quorum, rank))
        assert len(waves) == math.ceil(math.log2(size / len(first_holders)))
        holders = list(first_holders)
        for wave in waves:
            assert len(set(wave.values()).intersection(holders)) == len(wave)
            holders.extend(wave)
        assert sorted(holders) == list(range(size))


def test_one_source_sends_two_copies_to_heal_three_groups(make_groups):
    groups = make_groups(3, 1, 0, 1)
    sizes = []
    on_message(groups[0], lambda _, sent: sizes.append(len(sent)))
    assert not any(heal_all(groups))
    assert all(group.has_state_of(3) for group in groups)
    assert sum(sizes) == 2 * sum(tensor.nbytes for tensor in groups[0].state)


@pytest.mark.parametrize("victim", [0, 1], ids=["first source", "receiver of the first wave"])
def test_source_that_dies_between_waves_spoils_no_state_and_the_others_heal_without_it(make_groups, victim):
    groups = make_groups(3, 1, 2, 0, may_lose_one=True)
    lost = groups[victim]

    def die_before_second_wave(fraction):
        if fraction == 0.5:
            lost.manager.shutdown(wait=False)
            raise ConnectionError

    lost.waiter.on_round = die_before_second_wave
    assert {type(error) for error in heal_all(groups)} == {StepFailedError}
    groups.remove(lost)
    assert all(group.has_state_of(group.step) for group in groups if group.step)

    assert not any(heal_all(groups))
    latest_step = max(group.step for group in groups)
    assert all(group.has_state_of(latest_step) and not group.healer.has_partial_state for group in groups)


def test_only_the_joiner_exits_after_repeated_corrupted_heals(make_groups):
    groups = source, joiner = make_groups(3, 0)
    on_message(source, lambda _, sent: flip_two_bits(sent))
    for _ in range(heal_wait.MAX_CONSECUTIVE_FAILURES):
        assert [type(error) for error in heal_all(groups)] == [StepFailedError] * 2
    assert [type(error) for error in heal_all(groups)] == [StepFailedError, RankExit]
    assert {event["problem"] for event in joiner.events("damaged")} == {"the state was corrupted in transit"}


@pytest.mark.parametrize(("step", "cause"), [(0, Cause.MISMATCH), (1, Cause.CRASH)])
@pytest.mark.parametrize(("last", "description"), [([], "missing"), ([torch.zeros(2)], "torch.float32 [2]")])
def test_no_state_is_sent_and_only_the_joiner_with_other_sizes_exits(
    make_groups, monkeypatch, step, cause, last, description
):
    one_rank = SimpleNamespace(get_world_size=lambda: 1, all_gather_object=list.append)
    monkeypatch.setattr(state_layout, "dist", one_rank)
    groups = source, joiner, _ = make_groups(3, step, 0)
    for group in groups:
        group.healer._model_names = lambda: [*"abcde", "cache"]
    joiner.state[-1:] = last
    messages = []
    on_message(source, lambda number, _: messages.append(number))

    errors = heal_all(groups)
    assert [type(error) for error in errors] == [StepFailedError, RankExit, StepFailedError]
    assert f"cache is {description} in this replica group, but torch.uint8 [999] in another" in str(errors[1])
    assert errors[1].exit_info.cause is cause
    assert not messages


@pytest.mark.parametrize("fault", ["raises", "reports an error", "corrupts"])
def test_heal_completes_over_tcp_in_its_second_try_if_nccl_is_broken(make_groups, fault):
    groups = source, joiner = make_groups(3, 0)

    def alltoall_base(received, *_):
        if fault == "raises":
            raise RuntimeError("unhandled system error")
        received.zero_()
        return SimpleNamespace(wait=int)

    error = RuntimeError("aborted") if fault == "reports an error" else None
    for network in (source.network, joiner.network):
        network.nccl = SimpleNamespace(alltoall_base=alltoall_base, errored=lambda: error, abort_in_background=int)
        network.agreement = replace(network.agreement, fastest=Transport.OVERLAP, transport=Transport.OVERLAP)

    assert all(heal_all(groups, before=lambda group: group.network._agree()))
    assert not any(heal_all(groups, before=lambda group: group.network._agree()))
    assert joiner.has_state_of(3)
    assert source.network.agreement.has_fallen_back_from(Transport.NCCL)


@pytest.mark.parametrize("step", [0, 1])
def test_only_a_trained_joiner_allocates_a_second_copy_and_frees_it_for_nccl(make_groups, monkeypatch, step):
    allocate, allocated, remaining = heal.allocate_like, [], []

    def allocate_and_remember(tensors):
        copies = allocate(tensors)
        allocated.extend(map(weakref.ref, copies))
        return copies

    def ensure_free_memory():
        remaining.append(sum(each() is not None for each in allocated))

    accelerator = SimpleNamespace(is_available=lambda: True, synchronize=int)
    monkeypatch.setattr(heal, "ensure_free_memory", ensure_free_memory)
    monkeypatch.setattr(heal, "torch", SimpleNamespace(empty=torch.empty, accelerator=accelerator))
    monkeypatch.setattr(heal, "allocate_like", allocate_and_remember)
    assert not any(heal_all(make_groups(3, step)))
    assert (bool(allocated), remaining) == (step > 0, [0])


def test_second_copy_leaves_the_gpu_to_the_messages_if_it_does_not_fit(monkeypatch):
    state, empty = [torch.empty(size, device="meta") for size in (1, 100)], torch.empty

    def allocate(shape, **options):
        if "device" in options and shape == (100,):
            raise torch.OutOfMemoryError
        return empty(shape, **options)

    monkeypatch.setattr(torch, "empty", allocate)
    assert [each.device.type for each in heal.allocate_like(state)] == ["cpu", "cpu"]


def test_heal_timeout_grows_with_state_size():
    large = torch.empty(int(heal.MIN_BYTES_PER_SECOND) * 100, dtype=torch.int8, device="meta")
    assert heal.transfer_timeout([large]).total_seconds() == heal.BASE_TIMEOUT_SECONDS + 100
