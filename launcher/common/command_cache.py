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
from launcher.common.files import write_atomic
from launcher.common.locks import acquire_lock
from launcher.common.system import DEFAULT_TIMEOUT, CommandRunner

#: Where each user has a folder for them.
CACHE_ROOT = Path("/dev/shm")  # noqa: S108
#: Seconds to wait while another program asks. Its command has a shorter limit, so that program was stopped.
LOCK_TIMEOUT_SECONDS = DEFAULT_TIMEOUT + 5.0
#: Seconds for which a lasting error is reused. Job IDs start over when a cluster is rebuilt.
PERMANENT_ERROR_TTL_SECONDS = 3600.0


class CommandCache:
    """Runs commands, but for those of which there is an answer that is new enough."""

    def __init__(self, run: CommandRunner, max_age: float, source: str, permanent_error: str) -> None:
        """
        Args:
            seconds: that an answer may be old. 0: nobody asked for it before now.
            source: who answers. The same command may ask several clusters.
            lasting: an error with these words is reused for `PERMANENT_ERROR_TTL_SECONDS`.
        """
        self._run, self._source, self._permanent_error = run, source, permanent_error
        self.created_at = time.time()
        self.fresh_since = self.created_at - max_age
        self.oldest_query_time = math.inf
        """When the oldest answer was asked for, Unix seconds."""

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        """Run a command, or take the answer to another program. Raises a BlindError if neither could ask."""
        try:
            path = self._ensure_cache_dir() / hashlib.sha256("\0".join([self._source, *argv]).encode()).hexdigest()
            answer = self._read_cached(path)
            if answer is None:
                with acquire_lock(path.with_suffix(".lock"), LOCK_TIMEOUT_SECONDS) or contextlib.nullcontext():
                    answer = self._read_cached(path) or self._run_and_cache(argv, path)
        except OSError:  # nothing can be shared here
            answer = self._run_and_cache(argv)
        if answer[0] is None:
            raise BlindError(answer[2])
        return CompletedProcess(argv, *answer)

    def _ensure_cache_dir(self) -> Path:
        """The folder of this user, which nobody else can change. Raises an OSError if there is none."""
        folder = CACHE_ROOT / f"tft-answers-{os.geteuid()}"
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        if folder.lstat().st_uid != os.geteuid():
            raise PermissionError(f"{folder} is of somebody else")
        return folder

    def _read_cached(self, path: Path) -> list[Any] | None:
        """Exit code, output and errors in a file; None if they are too old, damaged, or of the future: the clock was
        set back."""
        with contextlib.suppress(OSError, ValueError, TypeError, LookupError):
            answer: list[Any] = json.loads(path.read_bytes())
            asked = answer.pop(0)
            if self._permanent_error in answer[2] and 0 <= time.time() - asked < PERMANENT_ERROR_TTL_SECONDS:
                return answer
            if self.fresh_since <= asked <= time.time():
                self.oldest_query_time = min(self.oldest_query_time, asked)
                return answer
        return None

    def _run_and_cache(self, argv: Sequence[str], path: Path | None = None) -> list[Any]:
        asked = time.time()
        self.oldest_query_time = min(self.oldest_query_time, asked)
        try:
            done = self._run(argv)
            answer = [done.returncode, done.stdout, done.stderr]
        except BlindError as error:
            answer = [None, "", str(error)]
        if path is not None:
            with contextlib.suppress(KitError):  # the others ask themselves
                write_atomic(path, json.dumps([asked, *answer]), mode=0o600)
        return answer
