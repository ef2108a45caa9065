"""Tests of the transport that sends a replica group's state to a healing group."""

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
from unittest.mock import Mock

import pytest
import torch
from torch.distributed import TCPStore

from launcher.common.protocol.exit_causes import RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.secret import NONCE_BYTES
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.membership import heal_transport
from launcher.train.membership.heal_transport import (
    BASE_TIMEOUT_SECONDS,
    MIN_BYTES_PER_SECOND,
    NUM_STREAMS,
    SCHEME,
    HealTransport,
    StateOffer,
    transfer_timeout,
)
from launcher.train.quorum.manager import FailFastManager
from tests.support.membership import simulated_membership
from tests.support.quorum import ONLY_RANK, FakeManager, FakePeers, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

#: The timeout that torchft passes, which this transport ignores.
TORCHFT_TIMEOUT = timedelta(seconds=20)
#: More bytes than the socket buffers can hold.
LARGE = 64 << 20
#: The time within which a sender must continue, even on a busy machine. A sender that waited for its receiver would
#: block until its idle timeout.
MAX_BLOCKED_SECONDS = 5.0


@pytest.fixture
def make_transport() -> Iterator[Callable[..., HealTransport]]:
    transports: list[HealTransport] = []

    def make(host: str, *args: Any, secret_file: str = "", **kwargs: Any) -> HealTransport:
        transports.append(HealTransport(host, RankSettings(secret_file=secret_file), *args, **kwargs))
        return transports[-1]

    yield make
    for transport in transports:
        transport.shutdown()


@pytest.fixture
def sender(make_transport: Callable[..., HealTransport]) -> HealTransport:
    return make_transport("127.0.0.1")


@pytest.fixture
def receiver(make_transport: Callable[..., HealTransport]) -> HealTransport:
    return make_transport("127.0.0.1")


def state(value: float = 1.0, size: int = 10) -> dict[str, Any]:
    return {"shards": [torch.full((size,), value)], "replica": 3}


def receive(receiver: HealTransport, sender: HealTransport, step: int) -> Any:
    return receiver.recv_checkpoint(0, sender.metadata(), step, TORCHFT_TIMEOUT)


def test_heal_transport_advertises_given_address(make_transport: Callable[..., HealTransport]) -> None:
    assert make_transport("10.1.2.3").metadata().startswith(f"{SCHEME}10.1.2.3:")


def test_heal_transport_exits_with_advice_if_ipv6_is_disabled(
    make_transport: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heal_transport, "has_ipv6", lambda: False)
    with pytest.raises(SystemExit, match=r"ipv6\.disable=1"):
        make_transport("127.0.0.1")


def test_heal_transfers_tensors_and_values_unchanged(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heal_transport, "CHUNK_BYTES", 1000)
    tensors = [
        torch.arange(100_003.0),
        torch.tensor(7),
        torch.empty(0, 4),
        torch.arange(12, dtype=torch.bfloat16).view(3, 4).t(),
        torch.tensor([True, False, True]),
        torch.arange(5.0).to(torch.complex64),
        torch.arange(999, dtype=torch.uint8),
    ]
    sender.send_checkpoint(
        [1], 5, {"user": {"shards": tensors, "settings": -(1 << 62)}, "torchft": {"step": 5}}, TORCHFT_TIMEOUT
    )

    received = receive(receiver, sender, 5)

    assert received["torchft"] == {"step": 5}
    assert received["user"]["settings"] == -(1 << 62)
    for actual, expected in zip(received["user"]["shards"], tensors, strict=True):
        assert actual.dtype == expected.dtype
        assert actual.equal(expected)


def corrupt_transfers(monkeypatch: pytest.MonkeyPatch, times: int) -> None:
    """Flip one bit in each of the next ``times`` transfers."""
    read, remaining = StateOffer.read_chunk, [True] * times

    def corrupt(offer: StateOffer, piece: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
        chunk = read(offer, piece, buffer).clone()
        if remaining:
            chunk[5] ^= remaining.pop()
        return chunk

    monkeypatch.setattr(StateOffer, "read_chunk", corrupt)


def test_corrupted_heal_is_rejected_and_can_be_retried(
    make_transport: Callable[..., HealTransport], sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    reports: list[str] = []
    receiver = make_transport("127.0.0.1", on_corruption=reports.append)
    corrupt_transfers(monkeypatch, times=1)
    sender.send_checkpoint([1], 5, state(7.0), TORCHFT_TIMEOUT)
    with pytest.raises(ConnectionError):  # torchft then joins the next quorum.
        receive(receiver, sender, 5)
    assert len(reports) == 1
    assert receive(receiver, sender, 5)["shards"][0].equal(torch.full((10,), 7.0))


@pytest.mark.parametrize("fault", ["zeroed", "swapped"])
def test_heal_checksum_detects_corruption_that_cancels_out_under_xor(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(heal_transport, "CHUNK_BYTES", 64)
    tensor = torch.arange(1.0, 3.0).repeat_interleave(16)  # Two chunks, each with 16 equal values.
    first, second = tensor.view(torch.uint8).split(64)

    def corrupt(offer: StateOffer, chunk: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
        return torch.zeros_like(chunk) if fault == "zeroed" else second if chunk.equal(first) else first

    monkeypatch.setattr(StateOffer, "read_chunk", corrupt)
    sender.send_checkpoint([1], 5, {"shards": [tensor]}, TORCHFT_TIMEOUT)
    with pytest.raises(ConnectionError, match="corrupted"):
        receive(receiver, sender, 5)


@pytest.mark.parametrize("size", [0, 3, 8, 21])
def test_heal_checksum_covers_every_byte_at_any_alignment(size: int) -> None:
    chunk = torch.arange(size + 3, dtype=torch.uint8)[3:]
    expected = heal_transport.chunk_checksum(chunk)
    assert heal_transport.chunk_checksum(chunk.clone()) == expected
    for index in range(size):
        changed = chunk.clone()
        changed[index] ^= 1
        assert heal_transport.chunk_checksum(changed) != expected


def test_joiner_exits_after_repeated_corrupted_heals(
    receiver: HealTransport, sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    corrupt_transfers(monkeypatch, times=heal_transport.MAX_CONSECUTIVE_FAILURES)
    sender.send_checkpoint([1], 5, state(), TORCHFT_TIMEOUT)
    for _ in range(heal_transport.MAX_CONSECUTIVE_FAILURES):
        with pytest.raises(ConnectionError, match="corrupted"):
            receive(receiver, sender, 5)
    with pytest.raises(RankExit):
        receive(receiver, sender, 5)


def test_heal_streams_run_concurrently(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heal_transport, "CHUNK_BYTES", 1000)
    barrier = threading.Barrier(NUM_STREAMS, timeout=10)
    read = StateOffer.read_chunk

    def read_after_barrier(*args: Any) -> torch.Tensor:
        barrier.wait()  # Streams that ran one after another would time out here.
        return read(*args)

    monkeypatch.setattr(StateOffer, "read_chunk", read_after_barrier)
    sender.send_checkpoint([1], 5, state(size=1000 * NUM_STREAMS // 4), TORCHFT_TIMEOUT)
    assert receive(receiver, sender, 5)["shards"][0].equal(torch.ones(1000 * NUM_STREAMS // 4))


def test_heal_receiver_waits_for_offer_of_requested_step(sender: HealTransport, receiver: HealTransport) -> None:
    sender.send_checkpoint([1], 5, state(1.0), TORCHFT_TIMEOUT)
    sender.disallow_checkpoint()
    later = threading.Timer(0.5, sender.send_checkpoint, ([1], 6, state(2.0), TORCHFT_TIMEOUT))
    later.start()
    received = receive(receiver, sender, 6)
    later.join()
    assert received["shards"][0][0] == 2.0, "expected the state of the requested step"


def test_heal_receiver_gives_up_after_offer_is_withdrawn(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heal_transport, "OFFER_TIMEOUT_SECONDS", 0.2)
    sender.send_checkpoint([1], 5, state(), TORCHFT_TIMEOUT)
    sender.disallow_checkpoint()  # Another group was lost, so the step is repeated without the receiver.
    with pytest.raises(ConnectionError):
        receive(receiver, sender, 5)


def test_heal_receiver_fails_if_offer_is_withdrawn_mid_transfer(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    withdraw_offer_mid_transfer(sender, monkeypatch)
    sender.send_checkpoint([1], 5, state(size=2 * LARGE), TORCHFT_TIMEOUT)
    with pytest.raises(ConnectionError):
        receive(receiver, sender, 5)


def test_state_change_during_last_chunk_aborts_heal(
    sender: HealTransport, receiver: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    weights, read = torch.ones(10), StateOffer.read_chunk

    def read_then_train(*args: Any) -> torch.Tensor:
        chunk = read(*args)
        sender.disallow_checkpoint()
        weights.add_(1)
        return chunk

    monkeypatch.setattr(StateOffer, "read_chunk", read_then_train)
    monkeypatch.setattr(heal_transport, "NUM_STREAMS", 1)
    sender.send_checkpoint([1], 5, {"shards": [weights]}, TORCHFT_TIMEOUT)
    with pytest.raises(ConnectionError, match="aborted"):
        receive(receiver, sender, 5)


def withdraw_offer_mid_transfer(sender: HealTransport, monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the sender withdraw its state after it has sent some chunks."""
    read = StateOffer.read_chunk
    chunks_read: list[str] = []

    def read_and_withdraw(*args: Any) -> torch.Tensor:
        if len(chunks_read) > NUM_STREAMS:
            sender.disallow_checkpoint()
        chunks_read.append("a piece")
        return read(*args)

    monkeypatch.setattr(StateOffer, "read_chunk", read_and_withdraw)


def test_heal_times_out_on_silent_sender(
    receiver: HealTransport, sender: HealTransport, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(heal_transport, "IDLE_TIMEOUT_SECONDS", 0.3)
    stopped = threading.Event()
    monkeypatch.setattr(sender, "serve_request", lambda *args: stopped.wait(20))
    with pytest.raises(TimeoutError):
        receive(receiver, sender, 5)
    stopped.set()


def receive_slowly(sender: HealTransport) -> tuple[float, bytes]:
    """Delay reading a stream until the sender has changed its state.

    Return how many seconds the sender was blocked, and the bytes that the stream delivered.
    """
    tensor = torch.ones(LARGE, dtype=torch.uint8)
    sender.send_checkpoint([1], 5, {"shards": [tensor]}, TORCHFT_TIMEOUT)
    address = ("127.0.0.1", int(sender.metadata().rpartition(":")[2]))

    with heal_transport.send_request(address, "5") as connection:
        name, *_ = torch.load(io.BytesIO(connection.makefile("rb").read()))
    with heal_transport.send_request(address, f"{name} 0") as slow:
        received = slow.recv(10, socket.MSG_WAITALL)

        started = time.monotonic()
        sender.disallow_checkpoint()
        seconds = time.monotonic() - started
        tensor.fill_(2)
        while part := slow.recv(1 << 20):
            received += part
    return seconds, received


def test_slow_heal_receiver_does_not_block_sender_from_withdrawing_its_offer(sender: HealTransport) -> None:
    seconds, received = receive_slowly(sender)
    assert seconds < MAX_BLOCKED_SECONDS
    assert len(received) < LARGE // NUM_STREAMS, "the stream should end when the state changes"
    assert set(received) <= {1, 2}, "no digest follows, so the receiver rejects the stream"


@pytest.mark.parametrize("address", ["http://127.0.0.1:1/checkpoint/", "tft0://127.0.0.1:1"])
def test_heal_rejects_sender_of_different_launcher_version(receiver: HealTransport, address: str) -> None:
    with pytest.raises(SystemExit, match="different kit version"):
        receiver.recv_checkpoint(0, address, 5, TORCHFT_TIMEOUT)


def test_heal_buffer_falls_back_to_host_when_gpu_is_full(monkeypatch: pytest.MonkeyPatch) -> None:
    empty = torch.empty
    failed_allocations = []

    def full(shape: Any, **kwargs: Any) -> torch.Tensor:
        if kwargs.get("device") == torch.device("cuda"):
            failed_allocations.append(shape)
            raise torch.OutOfMemoryError
        return empty(shape, **kwargs)

    monkeypatch.setattr(torch, "empty", full)
    buffer = heal_transport.allocate_like(empty(2, 3, dtype=torch.bfloat16, device="meta"), torch.device("cuda"))
    assert failed_allocations == [(2, 3)]
    assert (buffer.device.type, buffer.shape, buffer.dtype) == ("cpu", (2, 3), torch.bfloat16)


def test_heal_timeout_grows_with_state_size() -> None:
    large = torch.empty(int(MIN_BYTES_PER_SECOND) * 100, dtype=torch.int8, device="meta")
    assert transfer_timeout([large, large]).total_seconds() == BASE_TIMEOUT_SECONDS + 200


def test_torchft_manager_heals_through_heal_transport(
    make_transport: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    weights = [torch.full((1000,), 7.0), torch.zeros(1000)]
    barrier = threading.Barrier(2, timeout=60)

    def group(number: int) -> int:
        """Group 0 has done three steps, and group 1 is new."""
        store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        manager = FailFastManager(
            pg=WatchedGlooGroup(TORCHFT_TIMEOUT),
            load_state_dict=lambda state: weights[number].copy_(state["weights"]),
            state_dict=lambda: {"weights": weights[number]},
            min_replica_size=2,
            **ONLY_RANK,
            store_port=store.port,
            lighthouse_addr=address,
            replica_id=f"replica_{number}",
            checkpoint_transport=make_transport("127.0.0.1"),
        )

        manager.load_state_dict({"step": 3 * (1 - number), "batches_committed": 0})
        manager.start_quorum()
        barrier.wait()
        assert manager.errored() is None
        assert manager.should_commit()
        barrier.wait()
        manager.shutdown(wait=False)
        return int(manager.current_step())

    with lighthouse(min_replicas=2) as address, ThreadPoolExecutor() as pool:
        assert list(pool.map(group, (0, 1))) == [4, 4]
    assert weights[1].equal(torch.full((1000,), 7.0))


def test_heal_requires_run_secret(make_transport: Callable[..., HealTransport], tmp_path: Path) -> None:
    def transport_with_secret(secret: str) -> HealTransport:
        (tmp_path / "secret").write_text(secret)
        return make_transport("127.0.0.1", secret_file=str(tmp_path / "secret"))

    sender, authorized, unauthorized = map(transport_with_secret, ("s", "s", "x"))
    sender.send_checkpoint([1], 5, state(), TORCHFT_TIMEOUT)
    assert receive(authorized, sender, 5)["replica"] == 3
    with pytest.raises(ConnectionError):
        receive(unauthorized, sender, 5)
    with socket.create_connection(sender.address, 30) as stranger:
        stranger.sendall(b"5\n" + bytes(100))
        assert sender._offer is not None
        response = stranger.makefile("rb").read(1000)
    assert len(response) == 2 * NONCE_BYTES, "expected only a nonce and a proof, without any state"


def test_trainer_passes_run_secret_to_its_heal_transport(
    one_rank: None, trainer: Callable[..., Any], monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Without the secret, the transport would serve the weights to any client."""
    (tmp_path / "secret").write_text("s")
    monkeypatch.setenv("TFT_SECRET", str(tmp_path / "secret"))
    monkeypatch.setenv("TORCHFT_LIGHTHOUSE", "unused")
    manager_type = Mock()
    monkeypatch.setattr("launcher.train.membership.membership.TrainerManager", manager_type)
    monkeypatch.setattr("launcher.train.membership.membership.LighthouseWatcher", Mock())

    trainer()._membership._create_manager()

    transport = manager_type.call_args.kwargs["checkpoint_transport"]
    transport.shutdown()
    assert transport.secret == b"s"


@pytest.fixture
def make_local_transport() -> Iterator[Callable[..., HealTransport]]:
    transfers: list[HealTransport] = []

    def make(**options: Any) -> HealTransport:
        transfers.append(HealTransport("127.0.0.1", RankSettings(), **options))
        return transfers[-1]

    yield make
    for each in transfers:
        each.shutdown()


@pytest.mark.parametrize(
    "own", [[torch.zeros(3, 4).t()], [torch.zeros(12)], [torch.zeros(4, 3, dtype=torch.int32)], [torch.zeros(4, 3)] * 2]
)
def test_heal_receives_into_new_tensors_if_existing_ones_have_different_layout(
    make_local_transport: Callable[..., HealTransport], own: list[torch.Tensor]
) -> None:
    sender, receiver = make_local_transport(), make_local_transport(disposable_state=lambda: own)
    sender.send_checkpoint([1], 5, [torch.ones(4, 3)], TORCHFT_TIMEOUT)
    assert receive(receiver, sender, 5)[0].equal(torch.ones(4, 3))
    assert not any(tensor.any() for tensor in own)


@pytest.fixture
def joiner(one_rank: None, trainer: Callable[..., Any], make_local_transport: Callable[..., HealTransport]) -> Any:
    """Return the membership of a group that has just started."""
    membership = simulated_membership(trainer(), FakePeers(), FakeManager(2))
    membership._heal_transport = make_local_transport(disposable_state=membership._disposable_state)
    return membership


def shards(membership: Any) -> list[torch.Tensor]:
    return [shard.detach() for shard in membership._heal_state.state_dict()["shards"]]


def offer(joiner: Any, sender: HealTransport) -> list[torch.Tensor]:
    offered = [torch.full_like(shard, 3) for shard in shards(joiner)]
    sender.send_checkpoint([1], 5, {**joiner._heal_state.state_dict(), "shards": offered}, TORCHFT_TIMEOUT)
    return offered


def test_heal_writes_directly_into_joiners_existing_tensors(
    joiner: Any, make_local_transport: Callable[..., HealTransport]
) -> None:
    sender = make_local_transport()
    offered = offer(joiner, sender)
    received = receive(joiner._heal_transport, sender, 5)
    assert [each.data_ptr() for each in received["shards"]] == [each.data_ptr() for each in shards(joiner)]
    joiner._heal_state.load_state_dict(received)
    assert all(map(torch.equal, shards(joiner), offered))


@pytest.mark.parametrize("state", ["checkpoint", "trained"])
def test_failed_heal_leaves_joiners_trained_or_loaded_weights_intact(
    joiner: Any, make_local_transport: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch, state: str
) -> None:
    joiner.manager.load_state_dict({"step": 2 if state == "checkpoint" else 0})
    joiner.has_trained = state == "trained"
    before = [shard.clone() for shard in shards(joiner)]
    sender = make_local_transport()
    offer(joiner, sender)
    monkeypatch.setattr(
        "launcher.train.membership.heal_transport.StateOffer.read_chunk",
        lambda offer, piece, buffer: torch.zeros_like(piece),
    )
    with pytest.raises(ConnectionError):
        receive(joiner._heal_transport, sender, 5)
    assert all(map(torch.equal, shards(joiner), before))
    joiner._require_all_healed()


def test_group_with_partially_healed_state_neither_trains_nor_saves_until_heal_succeeds(
    joiner: Any, make_local_transport: Callable[..., HealTransport], monkeypatch: pytest.MonkeyPatch
) -> None:
    sender = make_local_transport()
    offered = offer(joiner, sender)
    with monkeypatch.context() as patch:
        patch.setattr(
            "launcher.train.membership.heal_transport.StateOffer.read_chunk", lambda offer, piece, buffer: piece[:0]
        )
        with pytest.raises(ConnectionError):
            receive(joiner._heal_transport, sender, 5)

    with pytest.raises(RankExit, match="a heal was interrupted"):  # The next quorum has no group to heal from.
        joiner.try_start_step(lambda: 0)
    joiner._is_cut_off = True
    assert joiner.decide_departure().name == "LEAVES"

    joiner._heal_state.load_state_dict(receive(joiner._heal_transport, sender, 5))
    joiner._require_all_healed()
    assert all(map(torch.equal, shards(joiner), offered))
