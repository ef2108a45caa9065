"""A cache of command output that all of one user's processes on this machine share.

One process runs the command, and the others read its result. The cache is stored in ``/dev/shm``. On a shared file
system, entries could appear late, and their age would depend on the clocks of several machines.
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
from typing import NamedTuple

from launcher.common.errors import KitError, QueryError
from launcher.common.files import write_atomic
from launcher.common.locks import acquire_lock
from launcher.common.logs import ignore_errors
from launcher.common.system import DEFAULT_TIMEOUT, CommandRunner

#: Parent of the per-user cache directories.
CACHE_ROOT = Path("/dev/shm")  # noqa: S108
#: How long to wait while another process runs the command. The command's own timeout is shorter, so a process that
#: holds the lock for this long must have been suspended.
LOCK_TIMEOUT_SECONDS = DEFAULT_TIMEOUT + 5.0
#: How long a permanent error is cached. It must expire because job IDs restart when a cluster is rebuilt.
PERMANENT_ERROR_TTL_SECONDS = 3600.0


class _Result(NamedTuple):
    returncode: int | None
    """None after a QueryError, whose message is then in `stderr`."""
    stdout: str
    stderr: str


class CommandCache:
    """A command runner that shares recent results, including failures, among this user's local processes."""

    def __init__(self, run: CommandRunner, max_age: float, source: str, permanent_error: str) -> None:
        """Create a cache that accepts results queried at most ``max_age`` seconds before its creation.

        The cutoff does not advance, so a result stays acceptable for the lifetime of this object. Create a new
        `CommandCache` to get newer results.

        Args:
            run: Runs a command on a cache miss.
            max_age: With 0, only results of commands that start after this call are reused.
            source: Part of the cache key. It distinguishes identical commands that query different clusters.
            permanent_error: A result whose stderr contains this text is reused for `PERMANENT_ERROR_TTL_SECONDS`.
        """
        self._run = run
        self._source = source
        self._permanent_error = permanent_error
        self.created_at = time.time()
        self.fresh_since = self.created_at - max_age
        self.oldest_query_time = math.inf
        """Unix time at which the oldest result used so far was queried. Cached permanent errors do not count."""

    def __call__(self, argv: Sequence[str]) -> CompletedProcess[str]:
        """Return a cached result, or run the command and cache its outcome.

        Raises:
            QueryError: The command could not be run or timed out, here or in the process that cached the result.
        """
        try:
            path = self._ensure_cache_dir() / hashlib.sha256("\0".join([self._source, *argv]).encode()).hexdigest()
            result = self._read_cached(path)
            if result is None:
                with acquire_lock(path.with_suffix(".lock"), LOCK_TIMEOUT_SECONDS) or contextlib.nullcontext():
                    result = self._read_cached(path) or self._run_and_cache(argv, path)
        except OSError:  # The cache is unusable on this machine.
            result = self._run_and_cache(argv)
        if result.returncode is None:
            raise QueryError(result.stderr)
        return CompletedProcess(argv, result.returncode, result.stdout, result.stderr)

    def _ensure_cache_dir(self) -> Path:
        folder = CACHE_ROOT / f"tft-answers-{os.geteuid()}"
        with contextlib.suppress(FileExistsError):
            folder.mkdir(mode=0o700)
        if folder.lstat().st_uid != os.geteuid():
            raise PermissionError(f"{folder} belongs to another user")
        return folder

    def _read_cached(self, path: Path) -> _Result | None:
        """Return the result cached in ``path``, or None if it is missing or too old.

        An entry with a future timestamp is ignored, because the clock must have been set back.
        """
        with ignore_errors(OSError, ValueError, TypeError, LookupError):
            queried_at, *fields = json.loads(path.read_bytes())
            result = _Result(*fields)
            if self._permanent_error in result.stderr and 0 <= time.time() - queried_at < PERMANENT_ERROR_TTL_SECONDS:
                return result
            if self.fresh_since <= queried_at <= time.time():
                self.oldest_query_time = min(self.oldest_query_time, queried_at)
                return result
        return None

    def _run_and_cache(self, argv: Sequence[str], path: Path | None = None) -> _Result:
        """Run the command, and cache its result."""
        queried_at = time.time()
        self.oldest_query_time = min(self.oldest_query_time, queried_at)
        try:
            process = self._run(argv)
            result = _Result(process.returncode, process.stdout, process.stderr)
        except QueryError as error:
            result = _Result(None, "", str(error))
        if path is not None:
            with ignore_errors(KitError):  # Other processes then run the command themselves.
                write_atomic(path, json.dumps([queried_at, *result]), mode=0o600)
        return result
