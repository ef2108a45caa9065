"""Render the table of a run's replica groups for a given terminal width. This module does no I/O."""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Sequence
from typing import NamedTuple

from rich.text import Text

from launcher.common.formatting import format_duration, format_time, sanitize_text, shorten, wrap_text
from launcher.common.output import format_ranges
from launcher.slurm.slurm_records import BEGIN_TIME_REASON, UNEVALUATED_REASONS, Job
from launcher.tracking.pending_tasks import expected_start, is_aggregate_limit, is_waiting_for_nodes
from launcher.tracking.state.group_state import GroupState, GroupStatus
from launcher.tracking.state.snapshot import Snapshot

#: With more groups than this, those in the same situation share a row.
MAX_SEPARATE_ROWS = 8
#: Maximum width of a list of group numbers.
MAX_NUMBERS_WIDTH = 18
#: Maximum number of lines for the detail of one row.
MAX_DETAIL_LINES = 2
#: Terminal styles for group states. States that are not listed are yellow.
STATE_STYLES = {
    GroupState.TRAINING: "green",
    GroupState.DONE: "green",
    GroupState.STALLED: "bold red",
    GroupState.LOST: "bold red",
}
_NODE_COLUMN = 3
_QUEUED = (GroupState.PENDING, GroupState.REQUEUED)
_ENDED = (GroupState.DONE, GroupState.UNUSED)


class _Row(NamedTuple):
    """One or more replica groups with the same state and detail."""

    groups: Sequence[GroupStatus]
    state: GroupState
    detail: str


def render_group_table(snapshot: Snapshot, width: int, height: int) -> list[Text]:
    """Render the groups in about ``height`` lines, preferring those in trouble."""
    rows = _collect_rows(snapshot)
    cells = [["replica", "state", "since", "node", "attempt", snapshot.state.step_unit]]
    cells += [_format_cells(snapshot, row) for row in rows]
    widths = _column_widths(cells, width)

    def align(values: Sequence[str]) -> str:
        padded = [_shorten_name(value, size).ljust(size) for value, size in zip(values, widths, strict=True)]
        if snapshot.state.manifest.is_plain_command:
            del padded[0]  # It has no replica groups to number.
        return "  ".join(padded)

    lines = [Text(align(cells[0]), style="dim")]
    for index, row in enumerate(rows):
        block = _render_row(row, align(cells[index + 1]), width)
        footer_lines = 1 if index + 1 < len(rows) else 0
        fits = len(lines) + len(block) + footer_lines <= height
        if index > 0 and not fits:
            lines.append(_summarize_rows(rows[index:]))
            break
        lines += block
    return lines


def _column_widths(cells: Sequence[Sequence[str]], width: int) -> list[int]:
    widths = [max(map(len, column)) for column in zip(*cells, strict=True)]
    other_columns = sum(widths) - widths[_NODE_COLUMN]
    gaps = 2 * (len(widths) - 1)
    widths[_NODE_COLUMN] = max(len("node"), min(widths[_NODE_COLUMN], width - other_columns - gaps))
    return widths


def _render_row(row: _Row, columns: str, width: int) -> list[Text]:
    line = Text(columns)
    line.highlight_words([row.state.value], STATE_STYLES.get(row.state, "yellow"))
    detail_fits = len(line) + 2 + len(row.detail) <= width
    if detail_fits:
        line.append(f"  {row.detail}")
        return [line]
    detail = [Text(f"  {text}") for text in wrap_text(row.detail, width - 2, MAX_DETAIL_LINES)]
    return [line, *detail]


def _summarize_rows(rows: Sequence[_Row]) -> Text:
    """Count the groups of the omitted rows by state."""
    counts: Counter[str] = Counter()
    for row in rows:
        counts[row.state.value] += len(row.groups)
    return Text("… and " + ", ".join(f"{count} {name}" for name, count in counts.items()))


def _collect_rows(snapshot: Snapshot) -> list[_Row]:
    """Return a row per group or, in a large run, per situation, with problems first."""
    jobs = snapshot.reported_tasks()
    states = snapshot.reported_states()
    is_large = len(states) > MAX_SEPARATE_ROWS
    merged: dict[tuple[GroupState, str, int | None], list[GroupStatus]] = defaultdict(list)
    for replica, group in sorted(snapshot.state.groups.items()):
        detail = sanitize_text(_describe(snapshot, group, states[replica], jobs.get(replica)))
        merged[states[replica], detail, None if is_large else replica].append(group)

    rows = [_Row(groups, state, detail) for (state, detail, _), groups in merged.items()]
    return sorted(rows, key=lambda row: row.state in (GroupState.TRAINING, *_ENDED))


def _describe(snapshot: Snapshot, group: GroupStatus, state: GroupState, job: Job | None) -> str:
    """Return the row's detail, such as what the group waits for."""
    if job is not None and job.state == "PENDING":
        expected = _describe_start(job, snapshot.now)
        return expected if job.reason in UNEVALUATED_REASONS else f"{expected}; Slurm: {job.reason}"
    if state is GroupState.UNUSED:
        return "trained no step"
    if job is not None and job.state != "RUNNING" and state is not GroupState.DONE:
        return f"its task is {job.state}"
    if group.state is GroupState.STALLED:
        return "blocks the other groups"
    if job is not None and state is GroupState.LOST and not job.duplicates:
        has_silent_node = not all(node.is_responding for node in snapshot.nodes_of(group))
        if has_silent_node or group.has_failed_probe:
            return "its node is unreachable; without a replacement task, it waits for Slurm's SlurmdTimeout"
    return ""


def _describe_start(job: Job, now: float) -> str:
    """Describe when a pending task will start, or else what it needs."""
    if start := expected_start(job, now):
        when = format_time(start, date=start - now > 12 * 3600)
        return f"cannot start before {when}" if job.reason == BEGIN_TIME_REASON else f"expected to start at {when}"
    if is_waiting_for_nodes(job.reason):
        return "needs a free node"
    if is_aggregate_limit(job.reason):
        return "your quota is full"
    return "no start time estimated yet"


def _format_cells(snapshot: Snapshot, row: _Row) -> list[str]:
    since = max(_shown_since(group, row.state) for group in row.groups)
    has_duration = since and row.state not in _ENDED and not snapshot.has_ended
    duration = format_duration(snapshot.observed_at - since) if has_duration else ""
    if len(row.groups) == 1:
        nodes = "-" if row.state in _QUEUED else sanitize_text(row.groups[0].nodes_label)
        attempts = str(row.groups[0].attempts)
    else:
        nodes = f"({len(row.groups)} groups)"
        attempts = ""
    numbers = _format_numbers([group.replica for group in row.groups])
    step = max(map(snapshot.state.reported_step, row.groups))
    return [numbers, row.state.value, duration, nodes, attempts, str(step)]


def _shown_since(group: GroupStatus, shown_state: GroupState) -> float:
    """Return when a group entered the state that is shown. No event marks a state that is inferred from silence."""
    if shown_state is group.state:
        return group.since
    return group.latest_attempt.last_commit or group.since


def _format_numbers(numbers: Sequence[int]) -> str:
    """Abbreviate sorted numbers as ranges, such as ``0-4,6``."""
    return shorten(format_ranges(numbers, separator=" "), MAX_NUMBERS_WIDTH).replace(" ", ",")


def _shorten_name(name: str, width: int) -> str:
    """Shorten a node name. The end is kept, because it distinguishes the nodes."""
    if len(name) <= width:
        return name
    host, _, more = name.partition(" ")
    name = f"{host.partition('.')[0]} {more}".strip()
    if len(name) <= width:
        return name
    tail = name[-(width - 1) :]
    return "…" + tail[max(0, tail.find("-")) :]
