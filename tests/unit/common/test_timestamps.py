"""Tests of parsing the timestamps in log lines."""

from __future__ import annotations

import time

import pytest

from launcher.common.timestamps import time_in


@pytest.mark.parametrize(
    ("stamp", "expected"),
    [
        ("[2025-02-01T12:00:00Z INFO torchft::lighthouse] x", 1738411200.0),
        ("2025-02-01 12:00:00,500+0130", 1738405800.5),
        ("2025-02-01T12:00:00.123456-05:00", 1738429200.123),
        ("time      : 2025-02-01_12:00:00", 1738393200.0),
        ("2025-13-01T12:00:00", None),
    ],
)
def test_timestamp_is_parsed_in_explicit_time_zone_or_else_local_time(
    monkeypatch: pytest.MonkeyPatch, stamp: str, expected: float | None
) -> None:
    monkeypatch.setenv("TZ", "Etc/GMT-5")  # Five hours ahead of UTC.
    time.tzset()
    assert time_in(stamp) == expected
