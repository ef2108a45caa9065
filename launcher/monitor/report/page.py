"""Render the report as a single, self-contained HTML file."""

from __future__ import annotations

import datetime
import itertools
from collections import Counter
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import jinja2

from launcher.monitor.display import run_metrics
from launcher.monitor.display.formatting import (
    format_count,
    format_duration,
    format_step_breakdown,
    format_time,
    pluralize,
    sanitize_text,
)
from launcher.monitor.report import plots
from launcher.monitor.report.run_history import RunHistory
from launcher.monitor.state.incidents import Incident
from launcher.monitor.state.run_state import RunState

#: Maximum number of incidents on the page. `monitor --once --json` lists all of them.
MAX_INCIDENTS_SHOWN = 50
#: Beyond this many checkpoints, only their count and range are shown.
MAX_CHECKPOINTS_LISTED = 6
#: Maximum number of points in the throughput plot. Each is the mean since the previous point.
MAX_THROUGHPUT_POINTS = 100


def render_html(history: RunHistory) -> str:
    """Return the report as a self-contained HTML page with plots and at most 50 incidents, escaping text from logs."""
    state = history.state
    group_incidents = [incident for incident in state.incidents if incident.replica is not None]
    outage_times = [(incident.first_symptom_at, incident.recovered_at or history.end) for incident in group_incidents]
    outage_steps = [
        (
            state.to_training_step(incident.lost_at_step),
            state.to_training_step(incident.recovered_at_step or state.step),
        )
        for incident in group_incidents
    ]
    now = datetime.datetime.fromtimestamp(history.end).astimezone()

    return _load_template().render(
        history=history,
        state=state,
        manifest=state.manifest,
        status="trained to the last step" if state.finished else _describe_status(state),
        failures=run_metrics.failure_metrics(state, history.end),
        training=run_metrics.training_metrics(state),
        fingerprint=state.weights.latest_fingerprint(),
        surplus=sum(state.is_surplus(group) for group in state.groups.values()),
        outages=outage_times,
        incidents=_incidents_to_show(state),
        startup_phases=median_startup_phases(state),
        loss=plots.plot_loss(history.losses, outage_steps, history.validation),
        sets=dict(zip(history.validation, itertools.cycle(plots.VALIDATION_COLORS), strict=False)),
        timeline=plots.plot_timeline(history.lanes, *throughput_series(history), outage_times, now.tzinfo),
        zone=now.tzname(),
    )


def _load_template() -> jinja2.Template:
    """Load the report template, configured to sanitize and HTML-escape the strings that it prints."""

    def finalize(value: Any) -> Any:
        """Strip control codes from a plain string and truncate it, and return other values unchanged."""
        return sanitize_text(value) if type(value) is str else value

    environment = jinja2.Environment(
        loader=jinja2.FileSystemLoader(Path(__file__).parent),
        autoescape=True,
        undefined=jinja2.StrictUndefined,
        trim_blocks=True,
        lstrip_blocks=True,
        finalize=finalize,
    )
    environment.globals |= {
        "format_count": format_count,
        "format_step_breakdown": format_step_breakdown,
        "format_time": format_time,
        "pluralize": pluralize,
        "format_duration": format_duration,
        "format_checkpoint_steps": format_checkpoint_steps,
    }
    return environment.get_template("report.html.j2")


def format_checkpoint_steps(steps: Sequence[int]) -> str:
    """Format checkpoint steps as a list, or as a count and range if there are many."""
    if len(steps) > MAX_CHECKPOINTS_LISTED:
        return f"{len(steps)} from step {steps[0]:,} to {steps[-1]:,}"
    return f"step{'s' * (len(steps) > 1)} {', '.join(f'{step:,}' for step in steps)}"


def _describe_status(state: RunState) -> str:
    """Describe an unfinished run: the step at which it was cancelled, or the number of groups in each state."""
    if state.cancelled:
        return f"cancelled at {state.step_unit} {state.step}"
    counts = Counter(group.state.value.lower() for group in state.groups.values())
    return "replica groups: " + ", ".join(f"{count} {name}" for name, count in counts.most_common())


def _incidents_to_show(state: RunState) -> Sequence[Incident]:
    """Return up to `MAX_INCIDENTS_SHOWN` incidents, latest first, preferring failures to planned exits."""
    failures_first = sorted(state.incidents, key=lambda incident: (incident.is_planned, -incident.opened_at))
    return sorted(failures_first[:MAX_INCIDENTS_SHOWN], key=lambda incident: -incident.opened_at)


def throughput_series(history: RunHistory) -> tuple[str, list[tuple[float, float]]]:
    """Return the unit (tokens or steps per second) and up to about 100 points of (time, mean throughput).

    Each mean covers the time since the previous point. The unit is tokens only if the tokens per step are known and the
    groups synchronize at every step.
    """
    manifest = history.state.manifest
    if manifest.tokens_per_step and manifest.sync_every == 1:
        unit = "tokens per second"
        size = manifest.tokens_per_step
    else:
        unit = "steps per second"
        size = manifest.sync_every

    interval = (history.end - history.start) / MAX_THROUGHPUT_POINTS
    points = [(history.start, 0)]
    for t, step in history.steps:
        if t - points[-1][0] >= interval:
            points.append((t, step))

    measured = [
        (t, size * (step - step_before) / (t - t_before))
        for (t_before, step_before), (t, step) in itertools.pairwise(points[1:])
    ]
    return unit, measured


def median_startup_phases(state: RunState) -> dict[str, float]:
    """Return the seconds spent in each startup phase during a typical restart.

    This is the recovery with the median total duration. If no recovery was timed, it is the median among the groups'
    latest starts. The result is empty if no start was timed either.
    """
    recoveries = [
        {
            "waiting for the restart": max(0.0, incident.started_at - incident.first_symptom_at),
            **incident.startup_phases,
        }
        for incident in state.incidents
        if incident.started_at is not None and incident.recovered_at is not None and incident.startup_phases
    ]
    first_starts = [
        group.latest_attempt.startup_phases for group in state.groups.values() if group.latest_attempt.startup_phases
    ]
    starts = sorted(recoveries or first_starts, key=lambda start: sum(start.values()))
    return starts[len(starts) // 2] if starts else {}
