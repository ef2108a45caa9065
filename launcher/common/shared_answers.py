"""Answers of commands that all programs of this user on this machine share: one asks, and the others read its answer.

They are files in the memory of this machine. On a shared disk, they could be late, and their age would depend on the
clocks of several machines.
"""

from __future__ import annotations

import contextlib
import hashlib
import json
import math
import os
import time
from collections.abc import Sequence
from pathlib import Path
from subprocess import CompletedProcess
from typing import Any

from launcher.common.errors import BlindError, KitError
from launcher.common.files import replace
from launcher.common.locks import acquire
from launcher.common.system import DEFAULT_TIMEOUT, Run

#: Where each user has a folder for them.
PLACE = Path("/dev/shm")  # noqa: S108
#: Seconds to wait while another program asks. Its command has a shorter limit, so that program was stopped.
PATIENCE = DEFAULT_TIMEOUT + 5.0
#: Seconds for which a lasting error is reused. Job IDs start over when a cluster is rebuilt.
LASTING_SECONDS = 3600.0


class SharedAnswers:
    """Runs commands, but for those of which there is an answer that is new enough."""

    def __init__(self, run: Run, seconds: float, source: str, lasting: str) -> None:
        """
        Args:
            seconds: that an answer may be old. 0: nobody asked for it before now.
            source: who answers. The same command may ask several clusters.
            lasting: an error with these words is reused for `LASTING_SECONDS`.
        """
        self._run, self._source, self._lasting = run, source, lasting
        self.began = time.time()
        self.since = self.began - seconds
        self.asked = math.inf
        """When the oldest answer was asked for, Unix seconds."""

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        """Run a command, or take the answer to another program. Raises a BlindError if neither could ask."""
        try:
            path = self._folder() / hashlib.sha256("\0".join([self._source, *argv]).encode()).hexdigest()
            answer = self._known(path)
            if answer is None:
                with acquire(path.with_suffix(".lock"), PATIENCE) or contextlib.nullcontext():
                    answer = self._known(path) or self._ask(argv, path)
        except OSError:  # nothing can be shared here
            answer = self._ask(argv)
        if answer[0] is None:
            raise BlindError(answer[2])
        return CompletedProcess(argv, *answer)

    def _folder(self) -> Path:
        """The folder of this user, which nobody else can change. Raises an OSError if there is none."""
        folder = PLACE / f"tft-answers-{os.geteuid()}"
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        if folder.lstat().st_uid != os.geteuid():
            raise PermissionError(f"{folder} is of somebody else")
        return folder

    def _known(self, path: Path) -> list[Any] | None:
        """Exit code, output and errors in a file; None if they are too old, damaged, or of the future: the clock was
        set back."""
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            answer: list[Any] = json.loads(path.read_bytes())
            asked = answer.pop(0)
            if self._lasting in answer[2] and 0 <= time.time() - asked < LASTING_SECONDS:
                return answer
            if self.since <= asked <= time.time():
                self.asked = min(self.asked, asked)
                return answer
        return None

    def _ask(self, argv: Sequence[str], path: Path | None = None) -> list[Any]:
        asked = time.time()
        self.asked = min(self.asked, asked)
        try:
            done = self._run(argv)
            answer = [done.returncode, done.stdout, done.stderr]
        except BlindError as error:
            answer = [None, "", str(error)]
        if path is not None:
            with contextlib.suppress(KitError):  # the others ask themselves
                replace(path, json.dumps([asked, *answer]), mode=0o600)
        return answer
