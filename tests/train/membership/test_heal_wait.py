"""Two groups with real managers, gloo and a lighthouse wait for a heal as long as its bytes arrive."""

from __future__ import annotations

import json
import socket
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import asdict
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from torch.distributed import TCPStore

from launcher.common.events import Event, append_events
from launcher.common.protocol.exit_causes import RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.membership import heal_transport, heal_wait
from launcher.train.membership.heal_backoff import HealStreak
from launcher.train.membership.heal_transport import HealTransport
from launcher.train.membership.heal_wait import HealWaiter
from launcher.train.quorum import collectives
from launcher.train.quorum import manager as quorum
from launcher.train.quorum.collectives import StepFailedError
from launcher.train.quorum.manager import TrainerManager
from launcher.train.runtime.recorder import Recorder
from tests.support.quorum import ONLY_RANK, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

#: How long the groups wait without a progress report.
TIMEOUT = timedelta(seconds=2)
STATE_BYTES = 50


class Group:
    """A replica group with one rank. Group 0 has trained three steps, and group 1 has to heal."""

    def __init__(self, number: int, address: str, folder: Path) -> None:
        self.weights = torch.full((STATE_BYTES,), 7 * (1 - number), dtype=torch.uint8)
        self.stop_request: Any = SimpleNamespace(is_set=False)
        self._path = folder / f"{number}.jsonl"
        self._recorder = Recorder(str(self._path), replica=number, rank=0, attempt=1)
        self.waiter = HealWaiter(self._recorder, self.stop_request, RankSettings.from_env(), lambda: TIMEOUT)
        self.gloo, self.transport = WatchedGlooGroup(timedelta(seconds=30)), HealTransport("127.0.0.1", RankSettings())
        self._store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
        self.manager = TrainerManager(
            pg=self.gloo,
            load_state_dict=self.weights.copy_,
            state_dict=lambda: self.weights,
            min_replica_size=2,
            **ONLY_RANK,
            store_port=self._store.port,
            lighthouse_addr=address,
            replica_id=f"replica_{number}",
            checkpoint_transport=self.transport,
        )
        self.manager.on_heal_poll = partial(self.waiter.poll_heal, self.manager, self.gloo, self.transport)
        self.manager.load_state_dict({"step": 3 * (1 - number), "batches_committed": 0})

    def join(self) -> BaseException | list[int]:
        """Join the quorum, and return the result of the handshake or the error."""
        try:
            self.manager.start_quorum()
            collectives.run_or_fail_step(self.manager, lambda: None)
            return self.waiter.exchange_handshake(self.manager, self.gloo, torch.tensor([1, 0, 0, 9, -9])).tolist()
        except (StepFailedError, RankExit) as error:
            self.transport.disallow_checkpoint()
            self.gloo.abort()
            return error

    def events(self, kind: str) -> list[dict[str, Any]]:
        self._recorder.flush()
        return [event for event in map(json.loads, self._path.read_text().splitlines()) if event["kind"] == kind]


@pytest.fixture(autouse=True)
def _one_rank_per_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """Replace the collectives within a group, because the groups are threads that would share a process group."""
    for module in (quorum, collectives, heal_wait):
        monkeypatch.setattr(module, "max_over_ranks", lambda *values: [*map(int, values)])
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(quorum, "POLL_INTERVAL_SECONDS", 0.05)
    monkeypatch.setattr(heal_wait, "PROGRESS_INTERVAL_SECONDS", 0.1)
    monkeypatch.setattr(heal_wait, "BACKOFF_POLL_SECONDS", 0.05)


@pytest.fixture
def address(monkeypatch: pytest.MonkeyPatch) -> Iterator[str]:
    with lighthouse(min_replicas=2) as url:
        monkeypatch.setenv("TORCHFT_LIGHTHOUSE", url)
        yield url


@pytest.fixture
def groups(address: str, tmp_path: Path) -> Iterator[list[Group]]:
    pair = [Group(number, address, tmp_path) for number in range(2)]
    yield pair
    for group in pair:
        group.gloo.abort(errored=False)
        group.manager.shutdown(wait=False)


def join_all(groups: list[Group]) -> list[Any]:
    with ThreadPoolExecutor() as pool:
        return list(pool.map(Group.join, groups))


def pause_between_bytes(monkeypatch: pytest.MonkeyPatch, pause: Callable[[], object]) -> None:
    def send(connection: socket.socket, data: memoryview) -> None:
        for index in range(len(data)):
            connection.sendall(data[index : index + 1])
            pause()

    monkeypatch.setattr(heal_transport, "send_patiently", send)


def test_slow_heal_succeeds_beyond_timeout_as_long_as_bytes_arrive(
    groups: list[Group], monkeypatch: pytest.MonkeyPatch
) -> None:
    pause_between_bytes(monkeypatch, lambda: time.sleep(1.5 * TIMEOUT.total_seconds() / STATE_BYTES))
    assert join_all(groups) == [[1, 0, 0, 9, -9]] * 2
    assert groups[1].weights.equal(groups[0].weights)

    for group in groups:  # Each event extends the guardian's grace period before the previous one has expired.
        times = torch.tensor([event["t"] for event in group.events("busy")], dtype=torch.float64)
        assert times[-1] - times[0] > TIMEOUT.total_seconds() > times.diff().max()
    *running, last = groups[1].events("healing")
    assert 0 < min(event["part"] for event in running if "part" in event) < 1
    assert (last["tries"], last["ended"]) == (0, True)


def test_stalled_heal_times_out_and_fails_step_of_both_groups(
    groups: list[Group], monkeypatch: pytest.MonkeyPatch
) -> None:
    timed_out = threading.Event()
    groups[1].gloo.on_peer_lost.append(timed_out.set)
    pause_between_bytes(monkeypatch, lambda: timed_out.wait(30))
    assert [type(result) for result in join_all(groups)] == [StepFailedError] * 2
    assert "Timed out" in str(groups[0].manager.errored())
    last = groups[1].events("healing")[-1]
    assert (last["tries"], last["ended"]) == (1, True)
    assert last["stalled"] > TIMEOUT.total_seconds() / 2


@pytest.mark.parametrize("leaver", [0, 1])
def test_heal_is_abandoned_and_fails_step_of_both_groups_if_either_group_must_leave(
    groups: list[Group], monkeypatch: pytest.MonkeyPatch, leaver: int
) -> None:
    monkeypatch.setattr(heal_wait, "LEAVE_PATIENCE_SECONDS", 0.2)
    pause_between_bytes(monkeypatch, lambda: time.sleep(0.3))
    groups[leaver].stop_request.is_set = True
    results = join_all(groups)
    assert [type(result) for result in results] == [StepFailedError] * 2
    assert not groups[1].weights.any()


def test_joiner_exits_during_slow_heal_if_backoff_from_earlier_failed_heals_has_not_expired(
    groups: list[Group], monkeypatch: pytest.MonkeyPatch
) -> None:
    pause_between_bytes(monkeypatch, lambda: time.sleep(0.3))
    groups[1].waiter._streak = HealStreak(2, 100.0, time.time() + 400)
    assert [type(result) for result in join_all(groups)] == [StepFailedError, RankExit]


def restarted_waiter(folder: Path, monkeypatch: pytest.MonkeyPatch, seconds: float, *, must_leave: bool) -> HealWaiter:
    """Return the waiter of a second attempt whose backoff ends in ``seconds``."""
    fields = {**asdict(HealStreak(2, 1000.0, time.time() + seconds)), "ended": True}
    append_events(folder / "events", Event(t=time.time(), kind="healing", replica=1, fields=fields))
    monkeypatch.setenv("TFT_EVENTS", str(folder / "events"))
    stop_request: Any = SimpleNamespace(is_set=must_leave)
    return HealWaiter(
        Recorder(None, replica=1, rank=0, attempt=2), stop_request, RankSettings.from_env(), lambda: TIMEOUT
    )


@pytest.mark.usefixtures("groups")
def test_restarted_group_waits_out_heal_backoff_while_others_train_unless_it_must_leave(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    started = time.time()
    restarted_waiter(tmp_path, monkeypatch, 1.0, must_leave=False).back_off()
    assert time.time() - started >= 1.0
    restarted_waiter(tmp_path, monkeypatch, 3600.0, must_leave=True).back_off()


@pytest.mark.usefixtures("address")
def test_heal_backoff_ends_early_if_no_other_group_is_alive(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    started = time.monotonic()
    restarted_waiter(tmp_path, monkeypatch, 30.0, must_leave=False).back_off()
    assert time.monotonic() - started < 29


def test_heal_sender_does_not_time_out_while_slow_receiver_keeps_reading() -> None:
    sender, receiver = socket.socketpair()
    with sender, receiver, ThreadPoolExecutor() as pool:
        sender.settimeout(0.8)
        sending = pool.submit(heal_transport.send_patiently, sender, memoryview(bytes(24 << 17)))
        receiver.settimeout(10)
        for _ in range(24):
            time.sleep(0.05)
            receiver.makefile("rb", buffering=1).read(1 << 17)
        sending.result()
