"""How a replica group sends its state to another one."""

from __future__ import annotations

import io
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
import torch
from torch.distributed import TCPStore

from launcher.common.exit_causes import RankExit
from launcher.common.secret import NONCE_BYTES
from launcher.train import healing
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.healing import (
    BASE_TIMEOUT_SECONDS,
    MIN_BYTES_PER_SECOND,
    NUM_STREAMS,
    SCHEME,
    HealTransport,
    StateOffer,
    transfer_timeout,
)
from launcher.train.quorum import FailFastManager
from tests.support.membership import simulated_membership
from tests.support.quorum import ONLY_RANK, FakeManager, FakePeers, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

#: torchft's own time limit, which this transport does not use.
NOW = timedelta(seconds=20)
#: More than what the connections themselves can hold.
LARGE = 64 << 20
#: Seconds within which a sender must go on, also on a busy machine. If it waited for its receiver, it would do so for
#: `transfer.SILENCE`.
SOON = 5.0


@pytest.fixture
def made() -> Iterator[Callable[..., HealTransport]]:
    transports: list[HealTransport] = []

    def make(*details: Any, **more: Any) -> HealTransport:
        transports.append(HealTransport(*details, **more))
        return transports[-1]

    yield make
    for transport in transports:
        transport.shutdown()


@pytest.fixture
def sender(made: Callable[..., HealTransport]) -> HealTransport:
    return made("127.0.0.1")


@pytest.fixture
def receiver(made: Callable[..., HealTransport]) -> HealTransport:
    return made("127.0.0.1")


def state(value: float = 1.0, size: int = 10) -> dict[str, Any]:
    return {"shards": [torch.full((size,), value)], "replica": 3}


def receive(receiver: HealTransport, sender: HealTransport, step: int) -> Any:
    return receiver.recv_checkpoint(0, sender.metadata(), step, NOW)


def test_the_address_is_the_chosen_one(made: Callable[..., HealTransport]) -> None:
    assert made("10.1.2.3").metadata().startswith(f"{SCHEME}10.1.2.3:")


def test_a_node_without_ipv6_says_so(made: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(healing, "has_ipv6", lambda: False)
    with pytest.raises(SystemExit, match=r"ipv6\.disable=1"):
        made("127.0.0.1")


def test_a_state_arrives_as_it_was(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healing, "CHUNK_BYTES", 1000)
    tensors = [
        torch.arange(100_003.0),
        torch.tensor(7),
        torch.empty(0, 4),
        torch.arange(12, dtype=torch.bfloat16).view(3, 4).t(),
        torch.tensor([True, False, True]),
        torch.arange(5.0).to(torch.complex64),
        torch.arange(999, dtype=torch.uint8),
    ]
    sender.send_checkpoint([1], 5, {"user": {"shards": tensors, "settings": -(1 << 62)}, "torchft": {"step": 5}}, NOW)

    found = receive(receiver, sender, 5)

    assert found["torchft"] == {"step": 5}
    assert found["user"]["settings"] == -(1 << 62)
    for theirs, mine in zip(found["user"]["shards"], tensors, strict=True):
        assert theirs.dtype == mine.dtype
        assert theirs.equal(mine)


def damaged(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    """So many transfers change one bit."""
    read, left = StateOffer.read_chunk, [True] * times

    def damage(offer: StateOffer, piece: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
        found = read(offer, piece, buffer).clone()
        if left:
            found[5] ^= left.pop()
        return found

    monkeypatch.setattr(StateOffer, "read_chunk", damage)


def test_a_state_that_was_damaged_on_its_way_is_not_taken(
    made: Callable[..., HealTransport], sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    told: list[str] = []
    receiver = made("127.0.0.1", on_corruption=told.append)
    damaged(monkeypatch, times=1)
    sender.send_checkpoint([1], 5, state(7.0), NOW)
    with pytest.raises(ConnectionError):  # torchft takes part in the next quorum
        receive(receiver, sender, 5)
    assert len(told) == 1
    assert receive(receiver, sender, 5)["shards"][0].equal(torch.full((10,), 7.0))


@pytest.mark.parametrize("fault", ["zeroed", "swapped"])
def test_corruption_that_cancels_out_under_xor_is_detected(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(healing, "CHUNK_BYTES", 64)
    tensor = torch.arange(1.0, 3.0).repeat_interleave(16)  # Two chunks, each with 16 equal values.
    first, second = tensor.view(torch.uint8).split(64)

    def corrupt(offer: StateOffer, chunk: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
        return torch.zeros_like(chunk) if fault == "zeroed" else second if chunk.equal(first) else first

    monkeypatch.setattr(StateOffer, "read_chunk", corrupt)
    sender.send_checkpoint([1], 5, {"shards": [tensor]}, NOW)
    with pytest.raises(ConnectionError, match="corrupted"):
        receive(receiver, sender, 5)


@pytest.mark.parametrize("size", [0, 3, 8, 21])
def test_checksum_covers_every_byte_at_any_alignment(size: int) -> None:
    chunk = torch.arange(size + 3, dtype=torch.uint8)[3:]
    expected = healing.chunk_checksum(chunk)
    assert healing.chunk_checksum(chunk.clone()) == expected
    for index in range(size):
        changed = chunk.clone()
        changed[index] ^= 1
        assert healing.chunk_checksum(changed) != expected


def test_a_group_that_never_gets_a_whole_state_ends_and_the_others_need_not_wait_for_it(
    receiver: HealTransport, sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    damaged(monkeypatch, times=healing.MAX_CONSECUTIVE_FAILURES)
    sender.send_checkpoint([1], 5, state(), NOW)
    for _ in range(healing.MAX_CONSECUTIVE_FAILURES):
        with pytest.raises(ConnectionError, match="corrupted"):
            receive(receiver, sender, 5)
    with pytest.raises(RankExit):
        receive(receiver, sender, 5)


def test_all_streams_carry_a_part_at_the_same_time(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healing, "CHUNK_BYTES", 1000)
    together = threading.Barrier(NUM_STREAMS, timeout=10)
    read = StateOffer.read_chunk

    def meet(*details: Any) -> torch.Tensor:
        together.wait()  # a stream that begins after another one has ended would wait for ever
        return read(*details)

    monkeypatch.setattr(StateOffer, "read_chunk", meet)
    sender.send_checkpoint([1], 5, state(size=1000 * NUM_STREAMS // 4), NOW)
    assert receive(receiver, sender, 5)["shards"][0].equal(torch.ones(1000 * NUM_STREAMS // 4))


def test_a_receiver_that_asks_too_early_waits(sender: HealTransport, receiver: HealTransport) -> None:
    sender.send_checkpoint([1], 5, state(1.0), NOW)
    sender.disallow_checkpoint()
    later = threading.Timer(0.5, sender.send_checkpoint, ([1], 6, state(2.0), NOW))
    later.start()
    found = receive(receiver, sender, 6)
    later.join()
    assert found["shards"][0][0] == 2.0, "the state of the step that it asked for"


def test_a_receiver_gives_up_when_the_sender_has_gone_on(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healing, "OFFER_TIMEOUT_SECONDS", 0.2)
    sender.send_checkpoint([1], 5, state(), NOW)
    sender.disallow_checkpoint()  # another group was lost: the step is repeated without the receiver
    with pytest.raises(ConnectionError):
        receive(receiver, sender, 5)


def test_a_transfer_that_was_cut_is_no_state(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    goes_on(sender, monkeypatch)
    sender.send_checkpoint([1], 5, state(size=2 * LARGE), NOW)
    with pytest.raises(ConnectionError):
        receive(receiver, sender, 5)


def test_a_state_that_changes_during_the_last_chunk_is_aborted_rather_than_corrupt(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights, read = torch.ones(10), StateOffer.read_chunk

    def read_then_train(*details: Any) -> torch.Tensor:
        chunk = read(*details)
        sender.disallow_checkpoint()
        weights.add_(1)
        return chunk

    monkeypatch.setattr(StateOffer, "read_chunk", read_then_train)
    monkeypatch.setattr(healing, "NUM_STREAMS", 1)
    sender.send_checkpoint([1], 5, {"shards": [weights]}, NOW)
    with pytest.raises(ConnectionError, match="aborted"):
        receive(receiver, sender, 5)


def goes_on(sender: HealTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    """It changes its state when a part has been sent."""
    read = StateOffer.read_chunk
    done: list[str] = []

    def go_on(*details: Any) -> torch.Tensor:
        if len(done) > NUM_STREAMS:
            sender.disallow_checkpoint()
        done.append("a piece")
        return read(*details)

    monkeypatch.setattr(StateOffer, "read_chunk", go_on)


def test_a_sender_that_says_nothing_is_lost(
    receiver: HealTransport, sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(healing, "IDLE_TIMEOUT_SECONDS", 0.3)
    stopped = threading.Event()
    monkeypatch.setattr(sender, "serve_request", lambda *details: stopped.wait(20))
    with pytest.raises(TimeoutError):
        receive(receiver, sender, 5)
    stopped.set()


def slowly(sender: HealTransport) -> tuple[float, bytes]:
    """A receiver does not read until the sender has changed its state.

    Returns:
        Seconds for which the sender had to wait for it, and what the receiver gets in one stream.
    """
    tensor = torch.ones(LARGE, dtype=torch.uint8)
    sender.send_checkpoint([1], 5, {"shards": [tensor]}, NOW)
    address = ("127.0.0.1", int(sender.metadata().rpartition(":")[2]))

    with healing.send_request(address, "5") as connection:
        name, *_ = torch.load(io.BytesIO(connection.makefile("rb").read()))
    with healing.send_request(address, f"{name} 0") as slow:
        found = slow.recv(10, socket.MSG_WAITALL)

        began = time.monotonic()
        sender.disallow_checkpoint()
        seconds = time.monotonic() - began
        tensor.fill_(2)
        while part := slow.recv(1 << 20):
            found += part
    return seconds, found


def test_a_slow_receiver_does_not_hold_up_the_sender(sender: HealTransport) -> None:
    seconds, found = slowly(sender)
    assert seconds < SOON
    assert len(found) < LARGE // NUM_STREAMS, "the rest has changed"
    assert set(found) <= {1, 2}, "no digest follows, so the receiver rejects the stream"


@pytest.mark.parametrize("address", ["http://127.0.0.1:1/checkpoint/", "tft0://127.0.0.1:1"])
def test_a_group_with_new_code_does_not_join_old_ones(receiver: HealTransport, address: str) -> None:
    with pytest.raises(SystemExit, match="different launcher version"):
        receiver.recv_checkpoint(0, address, 5, NOW)


def test_a_state_that_a_gpu_has_no_room_for_goes_to_the_host(monkeypatch: pytest.MonkeyPatch) -> None:
    empty = torch.empty

    def full(shape: Any, **more: Any) -> torch.Tensor:
        if more.get("device") == torch.device("cuda"):
            raise torch.OutOfMemoryError
        return empty(shape, **more)

    monkeypatch.setattr(torch, "empty", full)
    assert healing.allocate_like(empty(2, 3), torch.device("cuda")).shape == (2, 3)


def test_a_large_state_has_more_time() -> None:
    large = torch.empty(int(MIN_BYTES_PER_SECOND) * 100, dtype=torch.int8, device="meta")
    assert transfer_timeout([large, large]).total_seconds() == BASE_TIMEOUT_SECONDS + 200


def test_torchfts_manager_heals_a_group(made: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    weights = [torch.full((1000,), 7.0), torch.zeros(1000)]
    together = threading.Barrier(2, timeout=60)

    def group(number: int) -> int:
        """Group 0 has done three steps, and group 1 is new."""
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        manager = FailFastManager(
            pg=WatchedGlooGroup(NOW),
            load_state_dict=lambda state: weights[number].copy_(state["weights"]),
            state_dict=lambda: {"weights": weights[number]},
            min_replica_size=2,
            **ONLY_RANK,
            store_port=store.port,
            lighthouse_addr=address,
            replica_id=f"replica_{number}",
            checkpoint_transport=made("127.0.0.1"),
        )

        manager.load_state_dict({"step": 3 * (1 - number), "batches_committed": 0})
        manager.start_quorum()
        together.wait()
        assert manager.errored() is None
        assert manager.should_commit()
        together.wait()
        manager.shutdown(wait=False)
        return int(manager.current_step())

    with lighthouse(min_replicas=2) as address, ThreadPoolExecutor() as pool:
        assert list(pool.map(group, (0, 1))) == [4, 4]
    assert weights[1].equal(torch.full((1000,), 7.0))


def test_a_state_goes_only_to_who_knows_the_secret(
    made: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    def knowing(secret: str) -> HealTransport:
        (tmp_path / "secret").write_text(secret)
        monkeypatch.setenv("TFT_SECRET", str(tmp_path / "secret"))
        return made("127.0.0.1")

    sender, knows, other = map(knowing, ("s", "s", "x"))
    monkeypatch.delenv("TFT_SECRET")
    sender.send_checkpoint([1], 5, state(), NOW)
    assert receive(knows, sender, 5)["replica"] == 3
    with pytest.raises(ConnectionError):
        receive(other, sender, 5)
    with socket.create_connection(sender.address, 30) as stranger:
        stranger.sendall(b"5\n" + bytes(100))
        assert sender._offer is not None
        heard = stranger.makefile("rb").read(1000)
    assert len(heard) == 2 * NONCE_BYTES, "a number and a proof, and no state"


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
    membership = simulated_membership(trainer(), FakePeers(), FakeManager(2))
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
