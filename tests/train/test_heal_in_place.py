"""A group without a state worth keeping heals into its own tensors, and never uses a partial state."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from typing import Any

import pytest
import torch

from launcher.common.exit_causes import RankExit
from launcher.train.healing import HealTransport
from tests.support.membership import member
from tests.support.quorum import Others, Quorum
from tests.train.test_healing import NOW, receive

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


@pytest.fixture
def transfer() -> Iterator[Callable[..., HealTransport]]:
    transfers: list[HealTransport] = []

    def make(**options: Any) -> HealTransport:
        transfers.append(HealTransport("127.0.0.1", **options))
        return transfers[-1]

    yield make
    for each in transfers:
        each.shutdown()


@pytest.mark.parametrize(
    "own", [[torch.zeros(3, 4).t()], [torch.zeros(12)], [torch.zeros(4, 3, dtype=torch.int32)], [torch.zeros(4, 3)] * 2]
)
def test_tensors_with_another_layout_are_not_overwritten(
    transfer: Callable[..., HealTransport], own: list[torch.Tensor]
) -> None:
    sender, receiver = transfer(), transfer(disposable_state=lambda: own)
    sender.send_checkpoint([1], 5, [torch.ones(4, 3)], NOW)
    assert receive(receiver, sender, 5)[0].equal(torch.ones(4, 3))
    assert not any(tensor.any() for tensor in own)


@pytest.fixture
def joiner(one_rank: None, trainer: Callable[..., Any], transfer: Callable[..., HealTransport]) -> Any:
    """Return the membership of a group that has just started."""
    membership = member(trainer(), Others(), Quorum(2))
    membership._heal_transport = transfer(disposable_state=membership._disposable_state)
    return membership


def shards(membership: Any) -> list[torch.Tensor]:
    return [shard.detach() for shard in membership._state_for_heal()["shards"]]


def offer(joiner: Any, sender: HealTransport) -> list[torch.Tensor]:
    offered = [torch.full_like(shard, 3) for shard in shards(joiner)]
    sender.send_checkpoint([1], 5, {**joiner._state_for_heal(), "shards": offered}, NOW)
    return offered


def test_a_joiner_receives_into_its_own_tensors(joiner: Any, transfer: Callable[..., HealTransport]) -> None:
    sender = transfer()
    offered = offer(joiner, sender)
    received = receive(joiner._heal_transport, sender, 5)
    assert [each.data_ptr() for each in received["shards"]] == [each.data_ptr() for each in shards(joiner)]
    joiner._load_healed_state(received)
    assert all(map(torch.equal, shards(joiner), offered))


@pytest.mark.parametrize("state", ["checkpoint", "trained"])
def test_a_valid_state_survives_a_failed_heal(
    joiner: Any, transfer: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    joiner.manager.load_state_dict({"step": 2 if state == "checkpoint" else 0})
    joiner.has_trained = state == "trained"
    before = [shard.clone() for shard in shards(joiner)]
    sender = transfer()
    offer(joiner, sender)
    monkeypatch.setattr(
        "launcher.train.healing.StateOffer.read_chunk", lambda offer, piece, buffer: torch.zeros_like(piece)
    )
    with pytest.raises(ConnectionError):
        receive(joiner._heal_transport, sender, 5)
    assert all(map(torch.equal, shards(joiner), before))
    joiner._require_all_healed()


def test_a_partial_state_is_neither_trained_nor_saved(
    joiner: Any, transfer: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    sender = transfer()
    offered = offer(joiner, sender)
    with monkeypatch.context() as patch:
        patch.setattr("launcher.train.healing.StateOffer.read_chunk", lambda offer, piece, buffer: piece[:0])
        with pytest.raises(ConnectionError):
            receive(joiner._heal_transport, sender, 5)

    with pytest.raises(RankExit, match="a heal was interrupted"):  # The next quorum has no group to heal from.
        joiner.try_start_step(lambda: 0)
    joiner._is_cut_off = True
    assert joiner.decide_departure().name == "LEAVES"

    joiner._load_healed_state(receive(joiner._heal_transport, sender, 5))
    joiner._require_all_healed()
    assert all(map(torch.equal, shards(joiner), offered))
