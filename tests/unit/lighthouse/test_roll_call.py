"""A quorum does not wait for a replica group that has exited or is late, and no group can displace another one."""

from __future__ import annotations

import json
import queue
import random
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from functools import partial

import pytest

from launcher.common.events import Event
from launcher.common.protocol.presence import GroupPresence, PresenceConnection
from launcher.common.protocol.torchft_adapter import QuorumRequest, QuorumResponse, request_quorum
from launcher.common.system import start_detached, wait_until
from launcher.lighthouse import relay, server
from launcher.lighthouse.client import query_group_count
from launcher.lighthouse.roll_call import RollCall
from launcher.lighthouse.server_output import ServerOutputReader
from launcher.train.quorum.stand_ins import StandInFilter, without_stand_ins

HEARTBEAT_SECONDS = 1.5
TIMEOUT = timedelta(seconds=60)


def roll_call_of(*reports: GroupPresence, clock: Callable[[], float] = lambda: 0.0) -> RollCall:
    """Return a roll call in which each group's connection is identified by the group's ID."""
    roll_call = RollCall(HEARTBEAT_SECONDS, lambda: None, clock)
    for report in reports:
        roll_call.on_line(report.replica_id, report.to_line())
    return roll_call


A, B, C = (GroupPresence(name, 1) for name in "abc")
LATE_B = B._replace(late_at_step=5)


def test_stand_in_request_for_late_group_is_sent_once_per_quorum_when_all_other_groups_wait() -> None:
    roll_call = roll_call_of(A, LATE_B, C)
    assert not roll_call.take_stand_ins({"a", "b", "c"}, {"a"}, 1)
    assert [roll_call.take_stand_ins({"a", "b", "c"}, {"a", "c"}, number) for number in (1, 1, 2)] == [
        {"b": 4},
        {},
        {"b": 4},
    ]


def test_no_stand_in_request_is_sent_for_late_group_unless_a_waiting_group_has_latest_weights() -> None:
    new = GroupPresence("new")
    assert not roll_call_of(LATE_B, new).take_stand_ins({"b"}, {"new"}, 1)
    assert not roll_call_of(LATE_B, new).take_stand_ins({"new"}, {"new"}, 1)
    assert not roll_call_of(A, GroupPresence("b", 2, 5)).take_stand_ins({"a"}, {"a"}, 1)


def test_stand_in_request_arriving_after_its_quorum_does_not_count_as_waiting_group() -> None:
    roll_call = roll_call_of(A, LATE_B)
    assert roll_call.take_stand_ins({"a", "b"}, {"a"}, 1) == {"b": 4}
    roll_call.on_line("b", B.to_line())
    roll_call.on_close("a", is_orderly=True)
    assert not roll_call.take_stand_ins({"a", "b"}, {"b"}, 2)


def test_no_stand_in_request_is_sent_for_exited_group_once_its_heartbeat_expires() -> None:
    now = 0.0
    roll_call = roll_call_of(A, B, clock=lambda: now)
    roll_call.on_close("b", is_orderly=True)
    now = HEARTBEAT_SECONDS
    assert not roll_call.take_stand_ins({"a", "b"}, {"a"}, 1)
    assert not roll_call.take_stand_ins({"a"}, {"a"}, 2)
    assert not roll_call.has_absent_groups


def test_roll_call_does_not_treat_broken_connection_as_group_exit() -> None:
    roll_call = roll_call_of(A, B)
    roll_call.on_close("b", is_orderly=False)
    assert not roll_call.take_stand_ins({"a", "b"}, {"a"}, 1)


@pytest.mark.parametrize("line", [LATE_B.to_line(), b"TFT presence b x 1\n", b"TFT \xff\n", b""])
def test_roll_call_ignores_presence_line_that_is_malformed_or_for_another_group(line: bytes) -> None:
    roll_call = roll_call_of(A, B)
    roll_call.on_line("a", line)
    assert not roll_call.has_absent_groups


# -- Random histories ------------------------------------------------------------------------


@dataclass
class Group:
    name: str
    weights: tuple[int, ...] = ()
    """The quorum that committed each step."""
    quorum: int | None = None
    committed: int = -1
    is_waiting: bool = False
    is_late: bool = False
    is_alive: bool = True
    was_absent: bool = False


class History:
    """Groups, the real roll call and a model of torchft's lighthouse, connected by channels with random delays."""

    def __init__(self, seed: int) -> None:
        self.rng = random.Random(seed)
        self.now = 0.0
        self.roll_call = RollCall(HEARTBEAT_SECONDS, lambda: None, lambda: self.now)
        self.groups: dict[str, Group] = {}
        self.channels: dict[str, deque[Callable[[], None]]] = {"log": deque(), "stand-ins": deque()}
        self.stand_in_quorums = 0

        # The lighthouse: its heartbeats, the pending requests and the quorums. A stand-in has a step, and others None.
        self.heartbeats: dict[str, float] = {}
        self.requests: dict[str, int | None] = {}
        self.quorums: list[dict[str, int | None]] = []
        # What the supervisor has read in its log:
        self.members: set[str] = set()
        self.requested: set[str] = set()
        self.round = 0
        for _ in range(self.rng.randint(2, 5)):
            self.start()

    @property
    def alive(self) -> list[Group]:
        return [group for group in self.groups.values() if group.is_alive]

    def start(self) -> None:
        group = Group(f"g{len(self.groups)}")
        self.groups[group.name], self.channels[group.name] = group, deque()
        self.report(group)

    def report(self, group: Group) -> None:
        line = GroupPresence(group.name, group.committed, len(group.weights) if group.is_late else 0).to_line()
        self.channels[group.name].append(partial(self.roll_call.on_line, group.name, line))

    def kill(self, group: Group, *, is_silent: bool) -> None:
        group.is_alive, group.was_absent = False, not is_silent or group.was_absent
        self.channels[group.name].append(partial(self.roll_call.on_close, group.name, is_orderly=not is_silent))

    def drop_out(self, group: Group) -> None:
        if group.quorum == group.committed:
            group.is_late, group.was_absent, group.quorum = True, True, None
            self.report(group)

    def resume(self, group: Group) -> None:
        group.is_late = False
        self.report(group)

    def work(self, group: Group) -> None:
        """Commit a step with the other members, or else request a quorum."""
        if group.is_late or group.is_waiting:
            return
        names = {} if group.quorum is None else self.quorums[group.quorum]
        members = [self.groups[name] for name, step in names.items() if step is None]
        is_intact = members and all(member.is_alive and member.quorum == group.quorum for member in members)
        if group.quorum is None or not is_intact or (self.requests and self.rng.random() < 0.3):
            group.quorum, group.is_waiting = None, True
            self.request(group.name, None)
            return

        weights = (*max((member.weights for member in members), key=len), group.quorum)
        ahead = [member.name for member in self.alive if len(member.weights) >= len(weights)]
        assert not ahead, f"step {len(weights)} is committed again, although {ahead} have committed it differently"
        for member in members:
            member.weights, member.committed = weights, group.quorum
            self.report(member)

    def request(self, name: str, step: int | None) -> None:
        self.requests[name], self.heartbeats[name] = step, self.now
        self.channels["log"].append(lambda: self.requested.add(name))
        self.form_quorum()

    def form_quorum(self) -> None:
        """Apply torchft's rule, without the join timeout: all previous members, or all that send heartbeats."""
        self.heartbeats |= {group.name: self.now for group in self.alive}
        healthy = {name for name, t in self.heartbeats.items() if self.now - t < HEARTBEAT_SECONDS}
        quorum = {name: step for name, step in self.requests.items() if name in healthy}
        if not quorum or not (healthy == quorum.keys() or (self.quorums and self.quorums[-1].keys() <= quorum.keys())):
            return
        self.quorums.append(quorum)
        self.requests = {}
        real = {name for name, step in quorum.items() if step is None}
        self.stand_in_quorums += real != quorum.keys()
        latest = max((len(self.groups[name].weights) for name in real), default=0)
        is_rejected = any(step is not None and step >= latest for step in quorum.values())
        for name in quorum:
            group = self.groups[name]
            assert name in real or group.was_absent, f"{name} was evicted"
            if group.is_waiting:
                is_usable = name in real and not is_rejected
                group.is_waiting, group.quorum = False, len(self.quorums) - 1 if is_usable else None
        self.channels["log"].append(partial(self.read_quorum, real))

    def read_quorum(self, members: set[str]) -> None:
        self.members, self.requested, self.round = members or self.members, set(), self.round + 1

    def deliver(self) -> None:
        if busy := [channel for channel in self.channels.values() if channel]:
            self.rng.choice(busy).popleft()()
        for name, step in sorted(self.roll_call.take_stand_ins(self.members, self.requested, self.round).items()):
            self.channels["stand-ins"].append(partial(self.request, name, step))

    def advance(self, *, has_faults: bool) -> None:
        """Let one random thing happen. Time passes only while no message is under way."""
        group, roll = self.rng.choice(self.alive), self.rng.random()
        if roll < 0.6:
            self.deliver()
        elif roll < 0.9 or not has_faults:
            self.work(group)
        elif roll < 0.91 and len(self.alive) > 1:
            self.kill(group, is_silent=self.rng.random() < 0.3)
        elif roll < 0.92 and len(self.alive) < 6:
            self.start()
        elif roll < 0.97:
            self.drop_out(group)
        elif group.is_late:
            self.resume(group)
        if not any(self.channels.values()):
            self.now += self.rng.random() / 4
        self.form_quorum()


#: In the last four, the only waiting group with the latest weights dies while a stand-in is under way.
SEEDS = [*range(100), 250, 327, 369, 713]


@pytest.mark.parametrize(
    "seeds", [SEEDS, pytest.param(range(100, 2000), marks=pytest.mark.release)], ids=["few", "many"]
)
def test_roll_call_never_evicts_group_or_loses_latest_weights_under_random_faults(seeds: Iterable[int]) -> None:
    stand_in_quorums = 0
    for seed in seeds:
        history = History(seed)
        for _ in range(1000):
            history.advance(has_faults=True)
        stand_in_quorums += history.stand_in_quorums

        for group in history.alive:
            history.resume(group)
        steps = max(len(group.weights) for group in history.alive)
        for _ in range(5000):
            history.advance(has_faults=False)
            if all(len(group.weights) > steps for group in history.alive):
                break
        else:
            pytest.fail(f"seed {seed}: the groups do not all train again")
    assert stand_in_quorums > 50


# -- The pinned torchft ----------------------------------------------------------------------


class Lighthouse:
    """The supervisor's parts around a real server, whose own timeouts are too long to ever form a quorum."""

    def __init__(self) -> None:
        self.output = ServerOutputReader(3600.0)
        flags = ["--heartbeat_timeout_ms=3600000", "--join_timeout_ms=3600000", "--stand_ins"]
        argv, env = [sys.executable, server.__file__, *flags], {"RUST_LOG": "info", "TZ": "UTC"}
        self.process: subprocess.Popen[bytes] = start_detached(argv, self.output.write_fd, env, self.output.stand_in_fd)
        port = relay.Relay(self.connect, roll_call=self.output.roll_call).port
        self.url = f"http://127.0.0.1:{port}"
        self.pool = ThreadPoolExecutor(8)

    def connect(self) -> socket.socket | None:
        return socket.create_connection(self.output.endpoint) if self.output.endpoint else None


class Member:
    """A replica group of one rank, with torchft's real manager server."""

    def __init__(self, lighthouse: Lighthouse, name: str) -> None:
        native = server.load_native_module()
        self._lighthouse, self._name = lighthouse, name
        self._manager = native.ManagerServer(
            replica_id=name, lighthouse_addr=lighthouse.url, hostname="127.0.0.1", bind="127.0.0.1:0", store_addr=name,
            world_size=1, heartbeat_interval=timedelta(seconds=0.1), connect_timeout=TIMEOUT, quorum_retries=0,
        )  # fmt: skip
        self.rpc = partial(request_quorum, native.ManagerClient(self._manager.address(), connect_timeout=TIMEOUT))
        self._filter = StandInFilter(name)
        self.presence = PresenceConnection(lighthouse.url, name)

    def arguments(self, step: int) -> QuorumRequest:
        handle = json.dumps({"id": self._name, "step": step, "weights": 0, "quorum": -1, "expected": 0})
        return QuorumRequest(group_rank=0, step=step, commit_failures=0, reconfigure_handle=handle, timeout=TIMEOUT)

    def request(self, step: int) -> Future[QuorumResponse]:
        return self._lighthouse.pool.submit(self._filter.request, self.rpc, self.arguments(step))

    def shut_down(self) -> None:
        self.presence.close()
        self._manager.shutdown()


def test_pinned_torchft_forms_quorum_without_late_or_exited_group_given_stand_in_request() -> None:
    """This fails if torchft changes the undocumented behavior that the roll call relies on.

    That is: a request is accepted under any ID and with any step, a quorum forms as soon as all previous members have
    requested it, a stand-in has an empty handle and is the source of a heal only at the highest step, a failed commit
    yields a new quorum ID, and the log shows all of this.
    """
    lighthouse = Lighthouse()
    output, members = lighthouse.output, []
    try:
        members += [Member(lighthouse, name) for name in ("r_0:a", "r_1:b", "r_2:c")]
        a, b, c = members
        assert wait_until(lambda: query_group_count(lighthouse.url) == 3, 60)
        first, *_ = [future.result() for future in [member.request(5) for member in members]]
        for member in members:
            member.presence.update(first.quorum_id, 5 if member is a else 0)

        # The late group is first in order, so the ranks of the others shift. One of them is behind.
        ahead, behind = [future.result() for future in [b.request(7), c.request(6)]]
        assert ahead.replica_ids == behind.replica_ids == ["r_1:b", "r_2:c"]
        assert [json.loads(handle)["id"] for handle in ahead.reconfigure_handles] == ahead.replica_ids
        assert ahead.quorum_id == behind.quorum_id > first.quorum_id
        assert (ahead.replica_rank, behind.replica_rank, ahead.replica_world_size, ahead.max_step) == (0, 1, 2, 7)
        assert b._filter.source_by_receiver == c._filter.source_by_receiver == {1: 0}
        assert (behind.heal, ahead.recover_dst_replica_ranks) == (False, ()), "torchft must not heal"

        # The late group resumes. The IDs are those of the previous quorum, but the groups must reconnect.
        a.presence.update(first.quorum_id, 0)
        assert wait_until(lambda: not output.roll_call.has_absent_groups, 60)
        rejoined, *_ = [future.result() for future in [a.request(5), b.request(7), c.request(7)]]
        assert (rejoined.replica_world_size, a._filter.source_by_receiver) == (3, {0: 1})
        assert rejoined.quorum_id > ahead.quorum_id

        c.shut_down()
        last, _ = [future.result() for future in [a.request(8), b.request(8)]]
        assert last.replica_ids == ["r_0:a", "r_1:b"]
        assert wait_until(lambda: output.parser.quorum.quorum_id == last.quorum_id, 60)
        changes = [event for event in _drain(output.events) if event.kind == "membership"]
        assert [[number for number, _, _ in event.get("members")] for event in changes] == [
            [0, 1, 2], [1, 2], [0, 1, 2], [0, 1],
        ]  # fmt: skip
        assert changes[-1].get("waited").requested == [0, 1]

        # A group that is one step behind a late one rejects the quorum.
        a.presence.update(last.quorum_id, 9)
        b.presence.update(last.quorum_id, 0)
        response = b.rpc(b.arguments(8))
        assert (response.max_step, response.max_world_size) == (8, 2)
        assert without_stand_ins(response, "r_1:b") is None
    finally:
        for member in members:
            member.shut_down()
        lighthouse.process.kill()
        lighthouse.process.wait()
        lighthouse.pool.shutdown(wait=False)


def _drain(events: queue.SimpleQueue[Event]) -> Iterator[Event]:
    while not events.empty():
        yield events.get()


def test_roll_call_connection_outlasts_handshake_timeout_and_closing_it_counts_as_group_exit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT_SECONDS", 1.0)
    roll_call = roll_call_of(A)
    port = relay.Relay(lambda: None, roll_call=roll_call).port
    with socket.create_connection(("127.0.0.1", port), timeout=1.5) as connection:
        for part in (B.to_line()[:2], B.to_line()[2:]):
            connection.sendall(part)
        with pytest.raises(TimeoutError):
            connection.recv(1)
        assert not roll_call.has_absent_groups
    assert wait_until(lambda: roll_call.take_stand_ins({"a", "b"}, {"a"}, 1) == {"b": -1}, 60)


def test_drop_out_and_exit_each_wake_the_sender_of_stand_ins() -> None:
    """The other groups would otherwise wait until its next poll."""
    stand_ins: list[dict[str, int]] = []
    roll_call = RollCall(HEARTBEAT_SECONDS, lambda: stand_ins.append(take_stand_ins()), lambda: 0.0)

    def take_stand_ins() -> dict[str, int]:
        return roll_call.take_stand_ins({"a", "b"}, {"a"}, len(stand_ins))

    roll_call.on_line("a", A.to_line())
    roll_call.on_line("b", GroupPresence("b", 1, late_at_step=5).to_line())
    roll_call.on_close("b", is_orderly=True)
    assert stand_ins == [{}, {"b": 4}, {"b": -1}]
