"""The pings and drop-outs on the idle connections between replica groups."""

from __future__ import annotations

import contextlib
import select
import socket
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from launcher.common.system import wait_until
from launcher.train.exchange import peer_watch
from launcher.train.exchange.peer_watch import MAX_SILENT_PINGS, PING_FAN_OUT, PeerWatch
from tests.support.packet_loss import accept_packets, drop_packets
from tests.support.privileges import SOCKET_FILTERS


@contextlib.contextmanager
def members(count: int) -> Iterator[list[tuple[PeerWatch, threading.Event]]]:
    """Yield connected watches, each with an event that is set when it loses a member."""
    losses = [threading.Event() for _ in range(count)]
    watches = [PeerWatch([loss.set], "127.0.0.1") for loss in losses]
    addresses = [watch.address for watch in watches]
    try:
        with ThreadPoolExecutor(count) as pool:
            list(pool.map(lambda rank: watches[rank].connect(addresses, rank, 60.0), range(count)))
        yield list(zip(watches, losses, strict=True))
    finally:
        for watch in watches:
            watch.close(graceful=True)


def test_peer_watch_pings_all_255_peers_in_turn_with_bounded_number_of_pings() -> None:
    watch = PeerWatch([], "127.0.0.1")
    with contextlib.ExitStack() as stack:
        stack.callback(watch.close, graceful=True)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=256))
        watch.connect([listener.getsockname()] * 255 + [watch.address], 255, 60.0)
        peers = {peer.fileno(): peer for peer in (stack.enter_context(listener.accept()[0]) for _ in range(255))}
        poll = select.poll()
        for fd in peers:
            poll.register(fd, select.POLLIN)

        intervals = 255 // PING_FAN_OUT
        for _ in range(intervals):
            watch.ping(detects_silence=False)
        assert wait_until(lambda: len(poll.poll(0)) == 255, 60)
        assert sum(len(peer.recv(4096)) for peer in peers.values()) <= 2 * PING_FAN_OUT * intervals


def test_peer_watch_reports_when_all_other_members_have_left() -> None:
    with members(3) as ((first, loss), (second, _), (third, _)):
        second.close(graceful=True)
        assert not wait_until(lambda: first.all_have_left, 0.2)
        third.close(graceful=True)
        assert wait_until(lambda: first.all_have_left, 60)
        assert not loss.is_set()


def test_peer_watch_pings_report_no_loss_for_live_or_gracefully_closed_peers() -> None:
    with members(3) as ((first, first_loss), (second, second_loss), (third, _)):
        for _ in range(3 * MAX_SILENT_PINGS):  # Faster than the kernel acknowledges, so this also probes.
            first.ping(detects_silence=True)
        assert wait_until(lambda: min(second.pinged_at, third.pinged_at) > 0, 60)
        assert first.pinged_at < 0

        first.close(graceful=True)
        first.ping(detects_silence=True)
        assert not second_loss.wait(0.3)
        assert not first_loss.is_set()


def test_peer_watch_reports_next_peer_lost_only_if_pings_and_probes_both_fail(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(peer_watch, "_unacknowledged_bytes", lambda connection: 1)
    with members(2) as ((watch, loss), _):
        for _ in range(2 * MAX_SILENT_PINGS):
            watch.ping(detects_silence=True)
        monkeypatch.setattr(socket.socket, "connect_ex", lambda *_: 0)  # The probes now get no response.
        for _ in range(2 * MAX_SILENT_PINGS):
            watch.ping(detects_silence=False)
        assert not loss.wait(0.3)

        for _ in range(MAX_SILENT_PINGS + 1):
            watch.ping(detects_silence=True)
        assert loss.wait(60)
        assert not watch.has_late_member


def test_disconnect_of_one_peer_watch_reports_loss_and_sets_has_late_member_in_every_group() -> None:
    with members(3) as watches:
        watches[1][0].disconnect()
        for watch, loss in watches:
            assert loss.wait(60)
            assert watch.has_late_member


@pytest.mark.needs(SOCKET_FILTERS)
def test_peer_watch_survives_three_lost_probes_in_a_row_but_reports_a_silent_node() -> None:
    with members(2) as ((watch, false_loss), (lossy, _)), members(2) as ((_, loss), (silent, _)):
        drop_packets(lossy._peers[0])
        drop_packets(silent._peers[0])

        def unanswered_probes() -> int:
            return watch._peers[0].getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 4)[3]

        assert wait_until(lambda: unanswered_probes() >= 3, 10)
        accept_packets(lossy._peers[0])
        assert loss.wait(10)
        assert not false_loss.wait(0.5)
