"""A rank's connection to the lighthouse's supervisor."""

from __future__ import annotations

import contextlib
import socket

import pytest

from launcher.common.protocol import presence
from launcher.common.protocol.presence import GroupPresence, PresenceConnection


def test_rank_reports_only_changed_presence_to_lighthouse_and_resends_latest_after_reconnect(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(presence, "RETRY_INTERVAL_SECONDS", 0.01)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(60)
        url = f"http://127.0.0.1:{listener.getsockname()[1]}"
        with contextlib.closing(PresenceConnection(url, "replica_0:a")) as connection:
            with listener.accept()[0] as first, first.makefile("rb") as lines:
                assert GroupPresence.from_line(lines.readline()) == GroupPresence("replica_0:a")
                for late_at_step in (0, 0, 7):
                    connection.update(3, late_at_step)
                assert GroupPresence.from_line(lines.readline()) == GroupPresence("replica_0:a", 3)
                assert GroupPresence.from_line(lines.readline()) == GroupPresence("replica_0:a", 3, 7)

            with listener.accept()[0] as second, second.makefile("rb") as lines:
                assert GroupPresence.from_line(lines.readline()) == GroupPresence("replica_0:a", 3, 7)
                connection.close()
                assert lines.read() == b""
