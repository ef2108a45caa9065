"""Turn the runs of ``goodput.py`` into the tables of the results page."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from importlib import import_module

from benchmarks.support.results import format_table
from benchmarks.support.scaled_run import (
    HANG,
    KILL,
    KILL_OVER_TCP,
    LOGIN_NODE_LOSS,
    LONG_ABSENCE,
    LONG_STALL,
    NODE_DOWN,
    POWER_LOSS,
    REBOOT_MINUTES,
    STALL,
    TIME_LIMIT,
    Event,
    Record,
)
from benchmarks.support.scaled_systems import COMPARED_SYSTEMS, TWO_NODE_GROUPS

ASSUMED = import_module("docs.getting-started.lost_time").Assumptions()
#: The cost model's shares of the failures. Broken nodes are divided evenly between the two kinds.
FAILURE_SHARES = {
    HANG.name: ASSUMED.hangs,
    KILL.name: 1 - ASSUMED.hangs - ASSUMED.broken,
    NODE_DOWN.name: ASSUMED.broken / 2,
    POWER_LOSS.name: ASSUMED.broken / 2,
}
COLUMNS = (
    LONG_ABSENCE,
    KILL,
    HANG,
    TIME_LIMIT,
    NODE_DOWN,
    POWER_LOSS,
    STALL,
    LONG_STALL,
    LOGIN_NODE_LOSS,
    KILL_OVER_TCP,
)


def losses(records: Sequence[Record], system: str, event: str) -> list[float]:
    own = (record["lost_seconds"] for record in records if record["system"] == system)
    return [lost[event] for lost in own if event in lost]


def format_losses(values: Sequence[float]) -> str:
    """Format the median, and the range if it is visible after rounding."""
    if not values:
        return ""
    low, median, high = (f"{value:z.0f}" for value in (min(values), statistics.median(values), max(values)))
    return f"{median} s" if low == high else f"{median} s ({low} to {high})"


def measured_events(records: Sequence[Record]) -> list[Event]:
    names = {name for record in records for name in record["lost_seconds"]}
    return [event for event in COLUMNS if event.name in names]


def measured_table(records: Sequence[Record]) -> str:
    events = measured_events(records)
    rows = [["", *(event.name for event in events)]]
    for system in (*COMPARED_SYSTEMS, TWO_NODE_GROUPS):
        cells = [format_losses(losses(records, system.name, event.name)) for event in events]
        if LOGIN_NODE_LOSS in events and _stops_without_login_node(records, system.name):
            cells[events.index(LOGIN_NODE_LOSS)] = "The whole outage"
        if any(cells):
            rows.append([system.name, *cells])
    return format_table(rows)


def _stops_without_login_node(records: Sequence[Record], system: str) -> bool:
    """Return True if a system lost at least the outage. The rest depends on which group reconnects first."""
    return min(losses(records, system, LOGIN_NODE_LOSS.name), default=0) >= 60 * REBOOT_MINUTES


def tcp_step_table(records: Sequence[Record]) -> str:
    rows = [["", "Step without failures, TCP only"]]
    for record in records:
        if KILL_OVER_TCP.name in record["lost_seconds"]:
            rows.append([record["system"], f"{statistics.median(record['step_seconds']):.1f} s"])
    return format_table(rows)


def format_tables(records: Sequence[Record]) -> dict[str, str]:
    """Return the tables by their names on the results page."""
    return {"losses": measured_table(records), "TCP steps": tcp_step_table(records)}
