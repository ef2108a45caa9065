"""How replica groups agree on a quorum, and how they learn that another one waits."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from types import SimpleNamespace
from typing import Any
from unittest.mock import patch

import pytest
from torch.distributed import TCPStore
from torchft import Manager
from torchft.process_group import ProcessGroupWrapper

from launcher.common.system import wait_until
from launcher.common.torchft_adapter import load_native_module
from launcher.train import quorum
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.healing import HealTransport
from launcher.train.quorum import FailFastManager, LighthouseWatcher, TrainerManager, commit
from launcher.train.step_messages import IntraGroupMessage, StepRequests
from tests.support.quorum import ONLY_RANK, lighthouse

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_a_step_that_has_failed_here_fails_for_all_groups() -> None:
    """This one ends its connections, so that the others do not wait for it."""
    ended: list[bool] = []
    manager = object.__new__(FailFastManager)
    manager._pg = ProcessGroupWrapper()
    manager._pg.abort = lambda: ended.append(True)
    for committed in (True, False):
        with patch.object(Manager, "should_commit", return_value=committed):
            assert manager.should_commit() is committed
        assert ended == [True] * (not committed)


@contextlib.contextmanager
def only_rank(address: str, **more: Any) -> Iterator[TrainerManager]:
    """The manager of a replica group, and the store that it needs."""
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
        checkpoint_transport=HealTransport("127.0.0.1"),
        **more,
    )


@pytest.mark.usefixtures("one_rank")
def test_a_group_that_must_leave_does_not_wait_for_a_lighthouse(monkeypatch: pytest.MonkeyPatch) -> None:
    """It has a state to save. Its process ends only when no thread waits any more."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr(quorum, "LEAVE_TIMEOUT_SECONDS", 0.0)
    with lighthouse(min_replicas=2) as address, only_rank(address, must_leave=lambda: True) as manager:
        with pytest.raises(quorum.NoQuorumError):
            manager.start_quorum()
        manager.shutdown(wait=True)


@pytest.mark.usefixtures("one_rank")
def test_a_rank_whose_quorum_fails_alone_does_not_wait_for_the_others(monkeypatch: pytest.MonkeyPatch) -> None:
    """They wait for it. So it must end, and its group starts again."""
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")

    def fail(**details: Any) -> None:
        raise OSError("the connection is lost")

    with lighthouse() as address, only_rank(address) as manager:
        manager._quorum_rpc = fail
        monkeypatch.setattr(quorum, "max_over_ranks", lambda *values: [1, 0, 0])
        with pytest.raises(OSError, match="the connection is lost"):
            manager.start_quorum()
        manager.shutdown(wait=True)


def test_the_votes_of_the_ranks_carry_what_else_they_say(one_rank: None, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    with lighthouse() as address, only_rank(address) as manager:
        for error in None, OSError("another group is lost"):
            manager.start_quorum()
            if error:
                manager.report_error(error)
            said = IntraGroupMessage(5, StepRequests(quorum=7), 0, (0.1,))
            assert commit(manager, said) == (error is None, said), "the sums over one rank"
        assert manager.current_step() == 1
        manager.shutdown()


def test_a_step_fails_while_its_state_is_still_read_for_another_group(monkeypatch: pytest.MonkeyPatch) -> None:
    """It would change under the reader. But this group is healthy, and trains on."""
    manager = object.__new__(TrainerManager)
    errors: list[Exception] = []

    def disallow_checkpoint() -> None:
        raise TimeoutError

    manager._checkpoint_transport = SimpleNamespace(disallow_checkpoint=disallow_checkpoint)
    monkeypatch.setattr(manager, "report_error", errors.append)
    monkeypatch.setattr(FailFastManager, "should_commit", lambda self, timeout: not errors)
    assert not manager.should_commit()


def test_the_others_know_when_a_group_waits_for_a_quorum(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(quorum, "STATUS_TIMEOUT_SECONDS", 1.0)
    monkeypatch.setattr(quorum, "POLL_INTERVAL_SECONDS", 0.1)
    native = load_native_module()
    seconds = timedelta(seconds=8)

    def ask(number: int) -> int:
        manager = native.ManagerServer(
            replica_id=f"t_{number}:u{number}", lighthouse_addr=address, hostname="127.0.0.1",
            bind="127.0.0.1:0", store_addr="", world_size=1, heartbeat_interval=timedelta(seconds=0.1),
            connect_timeout=seconds, quorum_retries=0,
        )  # fmt: skip
        client = native.ManagerClient(manager.address(), connect_timeout=seconds)
        quorum = client._quorum(group_rank=0, step=0, checkpoint_metadata="", shrink_only=False, timeout=seconds,
                                commit_failures=0, reconfigure_handle="", init_sync=False)  # fmt: skip
        return int(quorum.quorum_id)

    server = contextlib.ExitStack()
    address = server.enter_context(lighthouse())
    watch = LighthouseWatcher(address)
    ask(0)

    def soon(group_waits: bool) -> bool:
        deadline = time.monotonic() + 20
        while watch.has_waiting_group is not group_waits and time.monotonic() < deadline:
            time.sleep(0.01)
        time.sleep(2 * quorum.POLL_INTERVAL_SECONDS)
        return watch.has_waiting_group is group_waits

    watch.reset(True)
    assert soon(False), "it is as it was"
    with ThreadPoolExecutor() as pool:
        pool.submit(ask, 1)  # waits for the first one
        assert soon(True)
        watch.reset(False)
        assert soon(False), "others watch"
        watch.reset(True)
        assert soon(True)
        server.close()
        assert soon(False), "nobody can give a quorum"


def test_a_new_quorum_makes_no_folder_on_the_shared_disk(tmp_path: Path) -> None:
    manager: Any = SimpleNamespace(_original_fr_dump_temp_file=f"{tmp_path}/trace", _quorum_id=1, _global_rank=0)
    FailFastManager._update_fr_path(manager)
    assert not list(tmp_path.iterdir())
    with patch.dict(os.environ):
        Manager._update_fr_path(manager)
    assert list(tmp_path.iterdir()), "torchft does not, either: the method of this kit can go"


def test_a_slow_group_asks_after_others_have_got_a_quorum_without_it(monkeypatch: pytest.MonkeyPatch) -> None:
    looks: list[bool] = []

    class Watched(LighthouseWatcher):  # those of other tests look on
        def _query_waiting(self) -> bool:
            looks.append(not looks)  # a group waits at the first look only
            return looks[-1]

    def look_again() -> None:
        before = len(looks)
        assert wait_until(lambda: len(looks) > before + 2, 20)

    monkeypatch.setattr(quorum, "POLL_INTERVAL_SECONDS", 0.01)
    lighthouse = Watched("http://127.0.0.1:1")
    lighthouse.reset(True)
    look_again()
    assert lighthouse.has_waiting_group

    lighthouse.reset(True)
    look_again()
    assert not lighthouse.has_waiting_group
