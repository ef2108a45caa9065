"""Tests of `launcher/monitor/display/formatting.py`."""

from __future__ import annotations

from launcher.monitor.display.formatting import format_count


def test_a_count_that_rounds_up_uses_the_next_unit():
    assert [format_count(count) for count in (999_999, 999_400_000, 999_600_000)] == [
        "999,999",
        "999 million",
        "1 billion",
    ]
