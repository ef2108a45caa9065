"""Tests of forming a quorum, and of detecting a group that waits to join."""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from torch.distributed import TCPStore
from torchft import Manager
from torchft.coordination import ManagerClient
from torchft.process_group import ProcessGroupWrapper

from launcher.common.protocol.torchft_adapter import load_native_module
from launcher.common.system import wait_until
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.quorum import manager as quorum
from launcher.train.quorum.collectives import commit
from launcher.train.quorum.manager import FailFastManager, LighthouseWatcher, TrainerManager, read_lighthouse_status
from launcher.train.quorum.step_messages import IntraGroupMessage, StepRequests
from launcher.train.runtime.torchft_records import omit_routine_messages
from tests.support.quorum import ONLY_RANK, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_failed_commit_aborts_plain_process_group_wrapper() -> None:
    """Closing the connections keeps the other groups from waiting for this group."""
    aborts: list[bool] = []
    manager = object.__new__(FailFastManager)
    manager._pg = ProcessGroupWrapper()
    manager._pg.abort = lambda: aborts.append(True)
    for committed in (True, False):
        with patch.object(Manager, "should_commit", return_value=committed):
            assert manager.should_commit() is committed
        assert aborts == [True] * (not committed)


@contextlib.contextmanager
def single_rank_manager(address: str, **kwargs: Any) -> Iterator[TrainerManager]:
    """Yield the manager of a replica group with one rank, and keep its store alive."""
    store = TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    yield TrainerManager(
        pg=WatchedGlooGroup(timedelta(seconds=20)),
        load_state_dict=lambda state: None,
        state_dict=dict,
        min_replica_size=1,
        **ONLY_RANK,
        store_port=store.port,
        lighthouse_addr=address,
        replica_id="replica_0",
        **kwargs,
    )


@pytest.mark.usefixtures("one_rank")
def test_leaving_group_stops_waiting_for_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    """The group has state to save, and its process exits only when no thread is waiting."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(quorum, "LAST_QUORUM_WAIT_SECONDS", 0.0)
    with lighthouse(min_replicas=2) as address, single_rank_manager(address, must_leave=lambda: True) as manager:
        with pytest.raises(quorum.NoQuorumError):
            manager.start_quorum()
        manager.shutdown(wait=True)


@pytest.mark.usefixtures("one_rank")
def test_quorum_error_on_one_rank_ends_the_wait_of_all(monkeypatch: pytest.MonkeyPatch) -> None:
    """The other ranks would wait for this rank's request forever."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def fail(request: object) -> None:
        raise OSError("the connection is lost")

    with lighthouse() as address, single_rank_manager(address) as manager:
        manager._quorum_rpc = fail
        monkeypatch.setattr(quorum, "max_over_ranks", lambda waits, *others: [1, *others])
        with pytest.raises(quorum.QuorumRequestError, match="the connection is lost"):
            manager.start_quorum()
        manager.shutdown(wait=True)


def test_quorum_requests_have_the_released_wire_format(one_rank: None, monkeypatch: pytest.MonkeyPatch) -> None:
    """Groups of a running job read each other's handles, so their keys, order and spacing are a format."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    sent: list[dict[str, Any]] = []

    class RecordingClient:
        """Forwards the requests to torchft's client, and adds a stand-in to the second and third response."""

        def __init__(self, *args: Any, **kwargs: Any) -> None:
            self._client = ManagerClient(*args, **kwargs)

        def _quorum(self, **arguments: Any) -> Any:
            sent.append(arguments)
            response = self._client._quorum(**arguments)
            fields = {name: getattr(response, name) for name in dir(response) if not name.startswith("_")}
            if len(sent) in (2, 3):
                fields["replica_ids"] += ["replica_1:absent"]
                fields["reconfigure_handles"] += [""]
                fields["replica_world_size"] = 2
                fields["max_world_size"] = 2 if len(sent) == 2 else 1  # At first, it claims the highest step.
            return SimpleNamespace(**fields)

    monkeypatch.setattr("torchft.manager.ManagerClient", RecordingClient)
    with lighthouse() as address, single_rank_manager(address) as manager:
        for step, digest in enumerate([0, 2**62 + 1, -7, 8, 9]):
            manager.start_quorum(weights_digest=digest)
            assert manager.num_participants() == 1
            if step == 3:
                manager.report_error(OSError("another group is lost"))
            assert manager.should_commit() is (step != 3)
        own_handle = manager.internals.process_group.get_reconfigure_handle().removesuffix("}")
        manager.shutdown()

    fixed = {
        "group_rank": 0,
        "checkpoint_metadata": "",
        "shrink_only": False,
        "timeout": timedelta(seconds=60),
        "init_sync": False,
    }
    assert sent == [
        fixed | {"step": step, "commit_failures": failures, "reconfigure_handle": f"{own_handle}, {claim}}}"}
        for step, failures, claim in [
            (0, 0, '"step": 0, "weights": 0, "quorum": -1, "expected": 0'),
            (1, 0, '"step": 1, "weights": 4611686018427387905, "quorum": 1, "expected": 1'),
            (1, 1, '"step": 1, "weights": 4611686018427387905, "quorum": 1, "expected": 0'),  # It was rejected.
            (2, 1, '"step": 2, "weights": -7, "quorum": 2, "expected": 1'),  # The previous quorum had a stand-in.
            (3, 0, '"step": 3, "weights": 8, "quorum": 3, "expected": 1'),
            (3, 1, '"step": 3, "weights": 9, "quorum": 3, "expected": 0'),  # The commit failed.
        ]
    ]


def test_commit_vote_returns_summed_intra_group_message_even_if_step_failed(
    one_rank: None, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with lighthouse() as address, single_rank_manager(address) as manager:
        for error in None, OSError("another group is lost"):
            manager.start_quorum()
            if error:
                manager.report_error(error)
            message = IntraGroupMessage(5, StepRequests(quorum=7), 0, (0.1,), (5.0,))
            assert commit(manager, message) == (error is None, message), (
                "with one rank, the sum should equal the message"
            )
        assert manager.current_step() == 1
        manager.shutdown()


@pytest.mark.usefixtures("one_rank")
@pytest.mark.parametrize("is_first_rank", [True, False])
def test_log_keeps_parsed_lines_and_only_the_tracebacks_of_unexpected_errors(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture, is_first_rank: bool
) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(logging.getLogger("torchft.manager"), "filters", [])
    caplog.set_level(logging.INFO, "torchft.manager")
    monkeypatch.setattr(logging.getLogger(), "filters", [])
    omit_routine_messages(is_first_rank=is_first_rank, commit_interval=10)
    lost_peer = "[/pytorch/third_party/gloo/gloo/transport/tcp/pair.cc:553] Connection closed by peer [::1]:17803"

    with lighthouse() as address, single_rank_manager(address) as manager:
        for error in None, RuntimeError(lost_peer), RuntimeError("a bug"):
            manager.start_quorum()
            if error:
                report_with_traceback(manager, error)
            manager.should_commit()
        manager.shutdown()

    messages = [record.getMessage().partition("] ")[2] for record in caplog.records if record.name == "torchft.manager"]
    assert messages[:-1] == [
        "reconfiguring for quorum_id=1",
        *["should_commit=True enough_replicas=True, errored=None"] * is_first_rank,
        f"should_commit=False enough_replicas=True, errored={lost_peer}",
        "reconfiguring for quorum_id=2",
    ]
    assert "errored=a bug\nTraceback" in messages[-1]


def report_with_traceback(manager: TrainerManager, error: Exception) -> None:
    try:
        raise error
    except Exception:
        manager.report_error(error)


def test_lighthouse_watcher_reports_waiting_group_only_while_enabled_and_lighthouse_is_up(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(quorum, "STATUS_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr(quorum, "POLL_INTERVAL_SECONDS", 0.1)
    native = load_native_module()
    timeout = timedelta(seconds=8)

    def request_quorum(number: int) -> int:
        manager = native.ManagerServer(
            replica_id=f"t_{number}:u{number}", lighthouse_addr=address, hostname="127.0.0.1",
            bind="127.0.0.1:0", store_addr="", world_size=1, heartbeat_interval=timedelta(seconds=0.1),
            connect_timeout=timeout, quorum_retries=0,
        )  # fmt: skip
        client = native.ManagerClient(manager.address(), connect_timeout=timeout)
        quorum = client._quorum(group_rank=0, step=0, checkpoint_metadata="", shrink_only=False, timeout=timeout,
                                commit_failures=0, reconfigure_handle="", init_sync=False)  # fmt: skip
        return int(quorum.quorum_id)

    server = contextlib.ExitStack()
    address = server.enter_context(lighthouse())
    watch = LighthouseWatcher(lambda: read_lighthouse_status(address))
    first = request_quorum(0)

    def polls_need_quorum() -> bool:
        watch.poll()
        return watch.needs_quorum

    assert not polls_need_quorum(), "the group has no quorum yet"
    watch.reset(first, 0, 1)
    assert not polls_need_quorum(), "no group is waiting yet"
    watch.reset(first + 1, 0, 1)
    assert polls_need_quorum(), "the lighthouse's latest quorum is another one"
    watch.reset(first, 0, 1)
    with ThreadPoolExecutor() as pool:
        pool.submit(request_quorum, 1)  # Waits for group 0.
        assert wait_until(polls_need_quorum, 20)
        server.close()
        assert wait_until(lambda: not polls_need_quorum(), 20), "no quorum is possible without a lighthouse"


def test_new_quorum_creates_no_flight_recorder_directory(tmp_path: Path) -> None:
    manager: Any = SimpleNamespace(_original_fr_dump_temp_file=f"{tmp_path}/trace", _quorum_id=1, _global_rank=0)
    FailFastManager._update_fr_path(manager)
    assert not list(tmp_path.iterdir())
    with patch.dict(os.environ):
        Manager._update_fr_path(manager)
    assert list(tmp_path.iterdir()), "torchft no longer creates the directory, so the override can be removed"


def test_lighthouse_watchers_take_turns_and_remember_a_waiting_group_until_reset() -> None:
    polls: list[int] = []

    def read_status(group: int) -> bytes:
        polls.append(group)
        return f"Current quorum_id: 7 <br>[{int(len(polls) == 3)}/1 participants".encode()

    watchers = [LighthouseWatcher(partial(read_status, group)) for group in range(5)]
    for group, watcher in enumerate(watchers):
        watcher.reset(7, group, 5)
    for watcher in watchers * 6:
        watcher.poll()
    assert polls == [0, 1, 2, 3, 4] * 2
    assert [watcher.needs_quorum for watcher in watchers] == [False, False, True, False, False]
    watchers[2].reset(7, 2, 5)
    assert not watchers[2].needs_quorum
