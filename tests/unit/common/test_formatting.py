"""Tests of formatting numbers for the monitor."""

from __future__ import annotations

from launcher.common.formatting import format_count


def test_format_count_uses_next_unit_when_rounding_up():
    assert [format_count(count) for count in (999_999, 999_400_000, 999_600_000)] == [
        "999,999",
        "999 million",
        "1 billion",
    ]
