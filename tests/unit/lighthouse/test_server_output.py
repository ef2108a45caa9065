"""What the output of the server becomes."""

from __future__ import annotations

import os

import pytest

from launcher.common.system import wait_until
from launcher.lighthouse.server_output import ServerOutputReader
from tests.support.recorded_logs import unpack_recording

LISTENING = b"\n2026-11-20T15:00:00.000 [INFO] [torchft::lighthouse] - Lighthouse listening on: http://h:9\n"
ERROR = b"2026-11-20T15:00:01.000 [ERROR] [torchft::lighthouse] - failed to send quorum\n"


def hear(*parts: bytes) -> tuple[ServerOutputReader, list[str]]:
    """A listener that has read all this, and then an error; and the lines that it has said."""
    said: list[str] = []
    listener = ServerOutputReader(said.append)
    for part in (*parts, ERROR):
        os.write(listener.write_fd, part)
    assert wait_until(lambda: said[-1:] == [ERROR.decode().strip()], 10.0)
    return listener, said


@pytest.fixture(scope="module")
def heard() -> ServerOutputReader:
    """A whole run."""
    return hear(LISTENING, (unpack_recording("kill-replica") / "lighthouse.log").read_bytes())[0]


def test_changes_of_the_quorum_become_events(heard: ServerOutputReader) -> None:
    kinds = [heard.events.get().kind for _ in range(heard.events.qsize())]
    assert kinds[0] == "listening"
    assert kinds.count("membership") == 3
    assert len(kinds) < 100, "not one for each of a thousand lines"


def test_the_newest_quorum_is_known(heard: ServerOutputReader) -> None:
    assert heard.parser.quorum.quorum_id == 3


def test_the_place_of_the_server_is_known(heard: ServerOutputReader) -> None:
    assert heard.endpoint == ("127.0.0.1", 9)


def test_lines_that_mean_no_event_are_said() -> None:
    _, said = hear(b"thread panicked\n", LISTENING)
    assert said == ["thread panicked", ERROR.decode().strip()]
