"""What a rank writes to the shared disk while it trains. Threads do that: the training never waits for the disk.

On NFS, even a short write waits while the server has not taken the one before.
"""

from __future__ import annotations

import atexit
import logging
import os
import threading
import time
from logging.handlers import QueueHandler, QueueListener
from pathlib import Path
from queue import SimpleQueue
from typing import Any

from launcher.common.events import append_lines
from launcher.common.files import track_folder

#: Seconds between two tries to write to a disk that fails, or is full, and bytes that wait for it. Further lines are
#: lost.
RETRY_INTERVAL_SECONDS, MAX_BUFFER_BYTES = 1.0, 200_000_000
#: Seconds for a disk that hangs, at the end of the process, and for one that fails. What is not written then is lost.
FLUSH_TIMEOUT_SECONDS, FAILING_DISK_TIMEOUT_SECONDS = 30.0, 3.0


def enable_async_logging() -> None:
    """Have a thread write what is logged from now on. torchft and torchtitan log a line in each step."""
    root = logging.getLogger()
    records = SimpleQueue[Any]()
    writer = QueueListener(records, *root.handlers)
    root.handlers = [QueueHandler(records)]
    writer.start()
    atexit.register(writer.stop)


class AsyncAppender:
    """A file to which lines are appended, in the order in which it gets them."""

    def __init__(self, path: str) -> None:
        path = os.path.abspath(path)  # a script may change its folder
        self._folder = track_folder(Path(path).parent)
        self._name = os.path.basename(path)
        self._pending = bytearray()
        """Lines that are not written yet."""
        self._changed = threading.Condition()
        """Guards them, and tells of each change."""
        self._is_failing = False
        """Whether the disk takes nothing."""

        self._writer = threading.Thread(target=self._writer_loop, daemon=True)
        self._writer.start()
        atexit.register(self.flush)

    def append(self, line: bytes) -> None:
        """Have a line written soon. A process that is killed loses its last lines."""
        with self._changed:
            if len(self._pending) < MAX_BUFFER_BYTES:
                self._pending += line
                self._changed.notify_all()
        if not self._writer.is_alive():  # a fork has no threads
            self._write_pending()

    def flush(self, timeout: float = FLUSH_TIMEOUT_SECONDS) -> None:
        """Wait until all lines are written, but not for ever."""
        with self._changed:
            self._changed.wait_for(
                lambda: not self._pending, min(timeout, FAILING_DISK_TIMEOUT_SECONDS) if self._is_failing else timeout
            )

    def _writer_loop(self) -> None:
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._pending)
            self._write_pending()
            if self._is_failing:
                time.sleep(RETRY_INTERVAL_SECONDS)

    def _write_pending(self) -> None:
        """Write as much as the disk takes."""
        lines = bytes(self._pending)
        written = 0
        try:
            written = append_lines(self._folder.path / self._name, lines)
        except OSError as error:
            if not self._is_failing:
                logging.getLogger(__name__).warning(f"events wait until they can be written: {error}")

        with self._changed:
            self._is_failing = written < len(lines)
            del self._pending[:written]
            self._changed.notify_all()
