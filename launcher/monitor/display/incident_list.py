"""Render a run's incidents for the status screen."""

from __future__ import annotations

import os
from collections.abc import Collection, Hashable
from typing import NamedTuple

from rich.text import Text

from launcher.common.formatting import (
    SHOW_DATE_AFTER_SECONDS,
    extract_error,
    format_duration,
    format_time,
    lead_with_error,
    sanitize_text,
    wrap_text,
)
from launcher.monitor.display.paragraphs import render_paragraph
from launcher.tracking.state.incidents import Incident
from launcher.tracking.state.snapshot import Snapshot

#: A heal that blocks the other groups for this long is shown separately.
SLOW_HEAL_SECONDS = 30.0
MAX_INCIDENTS_SHOWN = 4
#: Maximum number of lines for the cause of an incident.
MAX_CAUSE_LINES = 3


class _Entry(NamedTuple):
    """An incident on the screen, which may represent earlier ones with the same error."""

    number: int
    incident: Incident
    losses: int


def render_incidents(
    snapshot: Snapshot, width: int, shown_text: str, *, shortens_recovered: bool = False
) -> list[list[Text]]:
    """Return the lines of each incident, most important last, without repeating an error in ``shown_text``."""
    rendered = []
    for entry in _select_entries(snapshot):
        error = extract_error(entry.incident.why)
        is_brief = shortens_recovered and entry.incident.recovered_at is not None
        is_shown = bool(error) and error in shown_text
        why = lead_with_error(entry.incident.why)
        if is_brief or is_shown:
            why = "the error above" if is_shown else entry.incident.cause.value
        lines = _render_entry(snapshot, entry, why, width)
        if entry.incident.log_path and not (is_brief or is_shown):
            lines.append(_render_log_path(entry.incident.log_path))
        rendered.append(lines)
    return rendered


def _select_entries(snapshot: Snapshot) -> list[_Entry]:
    """Number the incidents, merge those with the same error, and return the most important ones last."""
    state = snapshot.state
    entries: dict[Hashable, _Entry] = {}
    first_number = len(state.incidents) - len(state.recent_incidents) + 1
    for number, incident in enumerate(state.incidents, start=1):
        error = extract_error(incident.why) if number >= first_number else ""
        may_merge = bool(error) and incident.rollback is None  # Every rollback is reported.
        key = (error, incident.recovered_at is None) if may_merge else number
        entries[key] = _Entry(number, incident, entries[key].losses + 1 if key in entries else 1)

    def importance(entry: _Entry) -> tuple[bool, bool, int]:
        is_unresolved = entry.incident.recovered_at is None
        return is_unresolved, not entry.incident.is_planned, entry.number

    return sorted(entries.values(), key=importance)[-MAX_INCIDENTS_SHOWN:]


def _render_entry(snapshot: Snapshot, entry: _Entry, why: str, width: int) -> list[Text]:
    incident = entry.incident
    is_old = snapshot.now - incident.first_symptom_at > SHOW_DATE_AFTER_SECONDS
    when = format_time(incident.first_symptom_at, date=is_old)
    is_open_failure = incident.recovered_at is None and not incident.is_planned
    style = "bold red" if is_open_failure else "dim"
    cause = _describe_cause(entry, why)
    outcome = _describe_outcome(snapshot, incident)

    label = f"#{entry.number} {when}  "
    lines = render_paragraph(label, style, f"{cause}; {outcome}", width)
    if len(lines) > 1:
        lines = render_paragraph(label, style, cause, width, MAX_CAUSE_LINES)
        lines += [Text(f"  {line}") for line in wrap_text(outcome, width - 2)]
    return lines


def _render_log_path(path: str) -> Text:
    """Render a path without wrapping it, so that it can be copied."""
    shown = min(path, os.path.relpath(path), key=len)
    return Text(f"  log: {sanitize_text(shown)}")


def _describe_cause(entry: _Entry, why: str) -> str:
    incident = entry.incident
    if incident.replica is None:
        return "the lighthouse was lost" if incident.is_start_known else "the lighthouse was restarted"
    verb = "left" if incident.is_planned else "lost"
    count = f" (latest of {entry.losses} such losses)" if entry.losses > 1 else ""
    return f"{incident.name_with_nodes} {verb}{count}: {why}"


def _describe_outcome(snapshot: Snapshot, incident: Incident) -> str:
    """Describe an incident's recovery and its cost to the run."""
    unknown = snapshot.state.unknown_fields(incident)
    if snapshot.has_ended and incident.recovered_at is None:
        outcome = "the run ended first"
    else:
        outcome = _describe_recovery(incident, snapshot.now, unknown)
    if incident.rollback is not None:
        return f"{outcome}; rolled back to {incident.rollback}"

    is_pause_unknown = "survivor_stall_s" in unknown
    has_training_begun = snapshot.state.quorum.has_events or bool(snapshot.state.goodput.last_commit)
    has_pause = incident.others_paused_s or (is_pause_unknown and has_training_begun)
    if snapshot.state.manifest.uses_torchft and has_pause:
        pause = "for an unknown time" if is_pause_unknown else format_duration(incident.others_paused_s)
        outcome += f"; the others paused {pause}"
        if incident.heal_wait_s >= SLOW_HEAL_SECONDS:
            outcome += f", including {format_duration(incident.heal_wait_s)} while it healed"
    return outcome


def _describe_recovery(incident: Incident, now: float, unknown: Collection[str]) -> str:
    """Describe an incident's recovery. ``unknown`` names the fields that the logs lack."""
    if "recovered_at" in unknown:
        return "recovered, but these logs do not show when" if incident.recovered_at else "these logs show no recovery"
    if not incident.is_start_known:
        return "down for an unknown time"
    end = "down for"
    if incident.recovered_at is not None:
        end = "removed after" if incident.is_removed else "recovered after"
    qualifier = " at least" if "first_sign" in unknown else ""
    return f"{end}{qualifier} {format_duration((incident.recovered_at or now) - incident.first_symptom_at)}"
