"""Turns the output of torchft's server into events."""

from __future__ import annotations

import os
import queue
import select
import threading
import time
from collections.abc import Callable
from dataclasses import replace

from launcher.common.events import Event
from launcher.lighthouse.client import parse_url
from launcher.lighthouse.log_parser import LighthouseLogParser, QuorumWait

#: Seconds between two looks at how the server stands.
POLL_INTERVAL_SECONDS = 1.0
#: Seconds after which a wait for a quorum becomes an event.
WAIT_EVENT_THRESHOLD_SECONDS = 1.0
#: Seconds between two events with the newest steps.
STEPS_EVENT_INTERVAL_SECONDS = 30.0
#: Bytes that are read in one go.
CHUNK_BYTES = 1 << 20


class ServerOutputReader:
    """Reads what the servers print, one after the other.

    A thread does this, and never touches a shared file, which may hang: a server whose output is not read stops.
    """

    def __init__(self, echo: Callable[[str], None]) -> None:
        """``echo``: gets the lines that mean no event, such as errors."""
        self._read_fd, self.write_fd = os.pipe()
        """``output`` is where the servers print."""
        self.endpoint: tuple[str, int] | None = None
        """Host and port of the server; None while there is none."""
        self.events: queue.SimpleQueue[Event] = queue.SimpleQueue()
        self.parser = LighthouseLogParser(utc=True)
        self._echo = echo
        self._reported_waiting = QuorumWait()
        self._reported_steps: Event | None = None
        self._reported_steps_at = time.monotonic()
        threading.Thread(target=self._read_loop, name="listener", daemon=True).start()

    def reset(self) -> None:
        """Discard the state: another run is served from now on."""
        self.parser = LighthouseLogParser(utc=True)

    def _read_loop(self) -> None:
        half_line = b""
        looked_at = 0.0
        while True:
            has_output = select.select([self._read_fd], [], [], POLL_INTERVAL_SECONDS)[0]
            if has_output:
                lines, newline, half_line = (half_line + os.read(self._read_fd, CHUNK_BYTES)).rpartition(b"\n")
                if lines:
                    self._handle_lines(lines + newline)
            if time.monotonic() - looked_at >= POLL_INTERVAL_SECONDS:
                looked_at = time.monotonic()
                self.emit_state_events(time.time())

    def _handle_lines(self, lines: bytes) -> None:
        for event in self.parser.read(lines):
            self.events.put(event)
            if event.kind == "listening":
                _, port = parse_url(event.fields["url"])
                self.endpoint = "127.0.0.1", port
        for line in lines.splitlines():
            if line and b"[INFO] [torchft::" not in line[:80]:
                self._echo(line.decode(errors="replace"))

    def emit_state_events(self, now: float) -> None:
        """Make events of a long wait for groups, and now and then of the newest steps."""
        waiting = self.parser.waiting
        if waiting.since is None or now - waiting.since < WAIT_EVENT_THRESHOLD_SECONDS:
            waiting = QuorumWait()
        if waiting != self._reported_waiting:
            self._reported_waiting = waiting
            self.events.put(Event(t=now, kind="waiting", fields={"waited": waiting}))

        steps = self.parser.latest_steps_event
        is_time = time.monotonic() - self._reported_steps_at >= STEPS_EVENT_INTERVAL_SECONDS
        if steps is not None and steps != self._reported_steps and is_time:
            self._reported_steps = steps
            self._reported_steps_at = time.monotonic()
            self.events.put(replace(steps, kind="newest"))
