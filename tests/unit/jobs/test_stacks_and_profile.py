"""Tests of requesting stacks and profiles from a live run's launchers through their mailbox files."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.common.errors import KitError, QueryError
from launcher.common.events.event_types import ExitEvent, LaunchEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.system import wait_until
from launcher.jobs import stacks_and_profile
from launcher.run import mailbox
from launcher.run.directory import RunDir
from launcher.run.mailbox import RESPONSE_PREFIX, Mailbox

TRAINING_STACK = {"ranks": "0-7", "trouble": "", "line": "train.py:31", "lines": ["/home/me/train.py:31 in step"]}
LOSS_STACK = {"ranks": "5", "trouble": "", "line": "my_loss.py:40", "lines": ["/home/me/my_loss.py:40 in loss"]}


@pytest.fixture
def start_launchers(run: RunDir) -> Iterator[Callable[..., None]]:
    """Yield a function that starts fake launchers. The keyword ``_N`` gives the request handler of group N."""
    stop = threading.Event()

    def start(**handlers: Callable[[Mapping[str, Any]], Any]) -> None:
        for name, handler in handlers.items():
            run.lease_dir(int(name[1:])).mkdir(parents=True)
            group_mailbox = Mailbox(run.lease_dir(int(name[1:])), 1, handler)
            threading.Thread(target=poll_until_stopped, args=(group_mailbox,), daemon=True).start()

    def poll_until_stopped(group_mailbox: Mailbox) -> None:
        while not stop.wait(0.01):
            group_mailbox.poll()

    yield start
    stop.set()


def test_request_stacks_merges_ranks_at_same_line(run: RunDir, start_launchers: Callable[..., None]) -> None:
    start_launchers(_0=lambda request: [TRAINING_STACK], _1=lambda request: [LOSS_STACK, TRAINING_STACK])
    assert list(stacks_and_profile.request_stacks(run, None, full=False)) == [
        "train.py:31              replica 0 ranks 0-7; replica 1 ranks 0-7",
        "my_loss.py:40            replica 1 rank 5",
    ]
    assert list(stacks_and_profile.request_stacks(run, 1, full=True))[1] == "    /home/me/my_loss.py:40 in loss"
    # The launcher removes its temporary file only after it has published the response.
    assert wait_until(lambda: not list(run.lease_dir(0).iterdir()), 10.0), "the request left files behind"


def test_request_stacks_reports_group_that_is_still_starting(run: RunDir, start_launchers: Callable[..., None]) -> None:
    start_launchers(_0=lambda request: [])
    assert list(stacks_and_profile.request_stacks(run, None, full=False)) == [
        "starting                 replica 0: its ranks are not running yet"
    ]


def test_request_stacks_lists_unresponsive_launcher_and_raises_if_none_responds(
    run: RunDir, start_launchers: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stacks_and_profile, "RESPONSE_TIMEOUT_SECONDS", 0.3)
    run.lease_dir(1).mkdir(parents=True)
    with pytest.raises(QueryError, match="no launcher"):
        list(stacks_and_profile.request_stacks(run, None, full=False))

    def sleep(seconds: float) -> None:
        """Delay the timeout until group 0 has responded, however slow the disk is."""
        assert wait_until(lambda: any(run.lease_dir(0).glob(f"{RESPONSE_PREFIX}*")), 20.0)
        time.sleep(seconds)

    monkeypatch.setattr(mailbox, "time", SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=sleep))
    start_launchers(_0=lambda request: [TRAINING_STACK])
    assert list(stacks_and_profile.request_stacks(run, None, full=False))[1].startswith(
        "no response              replica 1: "
    )


def test_request_stacks_does_not_wait_for_group_that_left(run: RunDir, start_launchers: Callable[..., None]) -> None:
    run.lease_dir(2).mkdir(parents=True)
    record_event(run.events(2), LaunchEvent(nodes=["w"]), replica=2, attempt=1)
    record_event(run.events(2), ExitEvent(code=0, reason="left"), replica=2, attempt=1)
    start_launchers(_0=lambda request: [TRAINING_STACK])
    start = time.monotonic()
    assert len(list(stacks_and_profile.request_stacks(run, None, full=False))) == 1
    assert time.monotonic() - start < stacks_and_profile.RESPONSE_TIMEOUT_SECONDS / 2


def test_request_profile_returns_path_or_raises_error_that_group_reported(
    run: RunDir, start_launchers: Callable[..., None]
) -> None:
    requests = []

    def write(request: Mapping[str, Any]) -> Any:
        requests.append(request)
        return {"path": "x.json", "problem": "" if request["rank"] == 0 else "there is no rank 9"}

    start_launchers(_0=write)
    assert stacks_and_profile.request_profile(run, 0, 0, 5.0) == "x.json"
    assert requests == [{"do": "profile", "rank": 0, "seconds": 5.0}], (
        "the request must not name a file, because other users could write requests"
    )
    with pytest.raises(KitError, match="there is no rank 9"):
        stacks_and_profile.request_profile(run, 0, 9, 5.0)
