"""Tests of `launcher/common/timestamps.py`."""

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
def test_a_stamp_may_name_its_zone(monkeypatch: pytest.MonkeyPatch, stamp: str, expected: float | None) -> None:
    monkeypatch.setenv("TZ", "Etc/GMT-5")  # five hours ahead
    time.tzset()
    assert time_in(stamp) == expected
