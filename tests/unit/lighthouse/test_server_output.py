"""Tests of converting the lighthouse server's output into events and log lines."""

from __future__ import annotations

import os

import pytest

from launcher.common.system import wait_until
from launcher.lighthouse.server_output import ServerOutputReader
from tests.support.logged_lines import collect_lines
from tests.support.recorded_logs import unpack_recording

LISTENING = b"\n2026-11-20T15:00:00.000 [INFO] [torchft::lighthouse] - Lighthouse listening on: http://h:9\n"
ERROR = b"2026-11-20T15:00:01.000 [ERROR] [torchft::lighthouse] - failed to send quorum\n"


def read_output(*parts: bytes) -> tuple[ServerOutputReader, list[str]]:
    """Feed ``parts`` and a final error line to a reader, and return the reader and the lines that it logged."""
    reader = ServerOutputReader()
    with collect_lines() as lines:
        for part in (*parts, ERROR):
            os.write(reader.write_fd, part)
        assert wait_until(lambda: lines[-1:] == [ERROR.decode().strip()], 10.0)
    return reader, lines


@pytest.fixture(scope="module")
def recorded_output() -> ServerOutputReader:
    """A reader that has read the log of a complete run."""
    return read_output(LISTENING, (unpack_recording("kill-replica") / "lighthouse.log").read_bytes())[0]


def test_quorum_changes_in_lighthouse_output_become_membership_events(recorded_output: ServerOutputReader) -> None:
    kinds = [recorded_output.events.get().kind for _ in range(recorded_output.events.qsize())]
    assert kinds[0] == "listening"
    assert kinds.count("membership") == 3
    assert len(kinds) < 100, "most of the thousand log lines must not produce an event"


def test_lighthouse_output_reader_tracks_latest_quorum(recorded_output: ServerOutputReader) -> None:
    assert recorded_output.parser.quorum.quorum_id == 3


def test_lighthouse_output_reader_extracts_server_host_and_port(recorded_output: ServerOutputReader) -> None:
    assert recorded_output.endpoint == ("127.0.0.1", 9)


def test_lighthouse_output_reader_logs_errors_and_unrecognized_lines_but_not_listening_line() -> None:
    _, lines = read_output(b"thread panicked\n", LISTENING)
    assert lines == ["thread panicked", ERROR.decode().strip()]
