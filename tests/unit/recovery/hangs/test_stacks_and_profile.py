"""What a person asks about a live run, and what its launchers answer: through files, as on a shared disk."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Iterator, Mapping
from types import SimpleNamespace
from typing import Any

import pytest

from launcher import mailbox
from launcher.common.errors import BlindError, KitError
from launcher.common.launcher_log import record_event
from launcher.common.system import wait_until
from launcher.mailbox import RESPONSE_PREFIX, Mailbox
from launcher.recovery.hangs import stacks_and_profile
from launcher.run import RunDir

HERE = {"ranks": "0-7", "trouble": "", "line": "train.py:31", "lines": ["/home/me/train.py:31 in step"]}
THERE = {"ranks": "5", "trouble": "", "line": "my_loss.py:40", "lines": ["/home/me/my_loss.py:40 in loss"]}


@pytest.fixture
def launchers(run: RunDir) -> Iterator[Callable[..., None]]:
    """Launchers of replica groups that answer."""
    over = threading.Event()

    def start(**answers: Callable[[Mapping[str, Any]], Any]) -> None:
        for name, answer in answers.items():
            run.lease_dir(int(name[1:])).mkdir(parents=True)
            told = Mailbox(run.lease_dir(int(name[1:])), 1, answer)
            threading.Thread(target=look, args=(told,), daemon=True).start()

    def look(told: Mailbox) -> None:
        while not over.wait(0.01):
            told.poll()

    yield start
    over.set()


def test_ranks_in_the_same_line_are_one_line(run: RunDir, launchers: Callable[..., None]) -> None:
    launchers(_0=lambda question: [HERE], _1=lambda question: [THERE, HERE])
    assert list(stacks_and_profile.request_stacks(run, None, full=False)) == [
        "train.py:31              replica 0 ranks 0-7; replica 1 ranks 0-7",
        "my_loss.py:40            replica 1 rank 5",
    ]
    assert list(stacks_and_profile.request_stacks(run, 1, full=True))[1] == "    /home/me/my_loss.py:40 in loss"
    # The launcher removes its temporary file after the answer is there.
    assert wait_until(lambda: not list(run.lease_dir(0).iterdir()), 10.0), "nothing is left behind"


def test_a_group_that_starts_is_told(run: RunDir, launchers: Callable[..., None]) -> None:
    launchers(_0=lambda question: [])
    assert list(stacks_and_profile.request_stacks(run, None, full=False)) == [
        "starting                 replica 0: its ranks are not running yet"
    ]


def test_a_launcher_that_does_not_answer_is_told(
    run: RunDir, launchers: Callable[..., None], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stacks_and_profile, "RESPONSE_TIMEOUT_SECONDS", 0.3)
    run.lease_dir(1).mkdir(parents=True)
    with pytest.raises(BlindError, match="no launcher"):
        list(stacks_and_profile.request_stacks(run, None, full=False))

    def sleep(seconds: float) -> None:
        """The time is not over before group 0 has answered, however slow the disk is."""
        assert wait_until(lambda: any(run.lease_dir(0).glob(f"{RESPONSE_PREFIX}*")), 20.0)
        time.sleep(seconds)

    monkeypatch.setattr(mailbox, "time", SimpleNamespace(time=time.time, monotonic=time.monotonic, sleep=sleep))
    launchers(_0=lambda question: [HERE])
    assert list(stacks_and_profile.request_stacks(run, None, full=False))[1].startswith(
        "no response              replica 1: "
    )


def test_a_group_that_the_run_no_longer_has_is_not_waited_for(run: RunDir, launchers: Callable[..., None]) -> None:
    run.lease_dir(2).mkdir(parents=True)
    record_event(run.events(2), "launch", replica=2, attempt=1, nodes=["w"])
    record_event(run.events(2), "exit", replica=2, attempt=1, code=0, reason="left")
    launchers(_0=lambda question: [HERE])
    began = time.monotonic()
    assert len(list(stacks_and_profile.request_stacks(run, None, full=False))) == 1
    assert time.monotonic() - began < stacks_and_profile.RESPONSE_TIMEOUT_SECONDS / 2


def test_a_launcher_makes_a_profile_and_names_its_file(run: RunDir, launchers: Callable[..., None]) -> None:
    asked = []

    def write(question: Mapping[str, Any]) -> Any:
        asked.append(question)
        return {"path": "x.json", "problem": "" if question["rank"] == 0 else "there is no rank 9"}

    launchers(_0=write)
    assert stacks_and_profile.request_profile(run, 0, 0, 5.0) == "x.json"
    assert asked == [{"do": "profile", "rank": 0, "seconds": 5.0}], "it names no file: others could write a question"
    with pytest.raises(KitError, match="there is no rank 9"):
        stacks_and_profile.request_profile(run, 0, 9, 5.0)
