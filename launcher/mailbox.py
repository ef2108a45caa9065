"""What the launcher of a replica group is told while its ranks train, beside signals.

All of it is a new file in one small folder, which the launcher lists once a second: shared disks show new files in a
list at once. So the launcher needs no open port, and whoever tells it something needs no way to its node.

============================  ===============================  =======================================================
in ``groups/<a>.lease/``      written by                       what it says
============================  ===============================  =======================================================
``<n>``                       start number ``n`` of the group  older copies of the group end (fencing)
``restart-<n>-<t>``           the guardian                     start ``n`` hangs, and is to end
``leave``                     `cancel`                         the run ends: save its state, and leave
``ask-<t>``, ``answer-<t>``   `stacks`, `profile`, guardian    a question. The launcher answers it
============================  ===============================  =======================================================

``t`` is the time in milliseconds. Orders are empty files: a full disk has room for them.
"""

from __future__ import annotations

import contextlib
import json
import os
import threading
import time
from collections.abc import Callable, Collection, Iterable, Mapping
from pathlib import Path
from typing import Any

from launcher.common.errors import KitError
from launcher.common.exit_causes import RESTART_SECONDS
from launcher.common.files import create_once, exists_in_listing, read_json
from launcher.run import RunDir

RESTART_PREFIX, LEAVE_FILE, REQUEST_PREFIX, RESPONSE_PREFIX = "restart-", "leave", "ask-", "answer-"
#: Seconds between two looks for answers.
POLL_INTERVAL_SECONDS = 0.1

RequestHandler = Callable[[Mapping[str, Any]], Any]


# -- fencing -----------------------------------------------------------------------------------
# Slurm gives up a node that it cannot reach, and starts the task elsewhere, while the old processes may live
# on. So each start creates a file of its own in the group's folder, named by a number that only grows. The
# highest number wins, and the other copies end. It is also the number of the group's attempt.


def claim_next_attempt(folder: Path, host: str) -> int:
    """Make this start the newest one; returns its number. Raises KitError or OSError if the folder cannot be read or
    written."""
    folder.mkdir(parents=True, exist_ok=True)
    while (before := latest_attempt(folder)) is not None:
        if create_once(folder / str(before + 1), f"{host}\n"):
            return before + 1
    raise KitError(f"{folder} cannot be read")


def latest_attempt(folder: Path) -> int | None:
    """Number of the newest start, 0 before the first; None if it cannot be seen."""
    with contextlib.suppress(OSError):
        return _highest_attempt(os.listdir(folder))
    return None


def _highest_attempt(names: Iterable[str]) -> int:
    return max((int(name) for name in names if name.isdigit()), default=0)


# -- who tells a launcher something ------------------------------------------------------------


def request_restart(folder: Path, attempt: int) -> None:
    """Have this start of a group end, because it hangs. The group then starts again."""
    _post_request(folder, f"{RESTART_PREFIX}{attempt}-{_now_ms()}")


def request_shutdown(run: RunDir, replicas: Iterable[int]) -> None:
    """Have these replica groups finish their step, save the state of the run, and end. Raises OSError if that cannot be
    written."""
    run.cancel_marker.touch()  # for ranks, and for groups that start only now
    for replica in replicas:
        _post_request(run.lease_dir(replica), LEAVE_FILE)


def _post_request(folder: Path, name: str) -> None:
    folder.mkdir(parents=True, exist_ok=True)  # the group may just be starting
    (folder / name).touch()


def query_groups(run: RunDir, question: Mapping[str, Any], replicas: Iterable[int], seconds: float) -> dict[int, Any]:
    """What the launchers of these replica groups answer within so many seconds. Those that do not are left out."""
    number = _now_ms()
    answers = dict[int, Any]()
    asked = {replica: run.lease_dir(replica) for replica in replicas if run.lease_dir(replica).is_dir()}
    try:
        for folder in asked.values():
            create_once(folder / f"{REQUEST_PREFIX}{number}", json.dumps(question))

        deadline = time.monotonic() + seconds
        while len(answers) < len(asked) and time.monotonic() < deadline:
            time.sleep(POLL_INTERVAL_SECONDS)
            for replica, folder in asked.items():
                path = folder / f"{RESPONSE_PREFIX}{number}"
                if replica not in answers and exists_in_listing(path) and (reply := read_json(path)):
                    answers[replica] = reply["answer"]
        return answers
    finally:
        for folder in asked.values():
            for name in (REQUEST_PREFIX, RESPONSE_PREFIX):
                with contextlib.suppress(OSError):
                    (folder / f"{name}{number}").unlink(missing_ok=True)


def _now_ms() -> int:
    return round(1000 * time.time())


# -- the launcher ------------------------------------------------------------------------------


class Mailbox:
    """What one start of a replica group is told."""

    def __init__(self, folder: Path, attempt: int, answer: RequestHandler) -> None:
        self.is_fenced = False
        """Whether a newer copy of the group has started."""
        self.restart_requested = False
        """Whether the guardian wants this start to end."""
        self.shutdown_requested = False

        self._folder = folder
        self._attempt = attempt
        self._handler = answer
        self._handled_requests = set[str]()
        self._seen_restart_requests = set[str]()
        """Orders to restart that were there at the last look."""
        self._polled_at = time.monotonic()

    def poll(self) -> None:
        """Note what is new, and answer questions."""
        try:
            names = os.listdir(self._folder)
        except OSError:  # the disk is away
            return

        self.is_fenced = _highest_attempt(names) > self._attempt
        self.shutdown_requested = LEAVE_FILE in names
        self.restart_requested |= self._consume_restart_requests(names)
        for name in names:
            if name.startswith(REQUEST_PREFIX) and name not in self._handled_requests:
                self._handled_requests.add(name)
                # To find the answer may take a while.
                threading.Thread(target=self._respond, args=(name.removeprefix(REQUEST_PREFIX),), daemon=True).start()

    def _consume_restart_requests(self, names: Collection[str]) -> bool:
        """Whether there is a new order for this start. If the last look was long ago, its reason may be gone.

        The time in its name does not tell that: the clocks of two nodes differ.
        """
        orders = {name for name in names if name.startswith(f"{RESTART_PREFIX}{self._attempt}-")}
        now = time.monotonic()
        is_new = not orders <= self._seen_restart_requests and now - self._polled_at < RESTART_SECONDS

        self._seen_restart_requests = orders
        self._polled_at = now
        return is_new

    def _respond(self, number: str) -> None:
        with contextlib.suppress(KitError, OSError, ValueError, LookupError):
            if question := read_json(self._folder / f"{REQUEST_PREFIX}{number}"):
                create_once(
                    self._folder / f"{RESPONSE_PREFIX}{number}", json.dumps({"answer": self._handler(question)})
                )
