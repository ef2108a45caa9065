"""Render the report as a single, self-contained HTML file."""

from __future__ import annotations

import bisect
import datetime
import itertools
import re
import statistics
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import Any

import jinja2
from markupsafe import Markup, escape

from launcher.common.formatting import (
    format_count,
    format_duration,
    format_step_breakdown,
    format_time,
    lead_with_error,
    pluralize,
    sanitize_text,
)
from launcher.config.extra_fields import RESUME_FIELDS
from launcher.config.flag_lists import effective_flags
from launcher.extras.report import plots
from launcher.extras.report.earlier_runs import find_best_losses
from launcher.extras.report.run_history import RunHistory
from launcher.monitor.diagnosis.verdict import Health, judge
from launcher.monitor.display import run_metrics
from launcher.monitor.display.screen import describe_speed, service_phrases
from launcher.preflight.summary import Topic
from launcher.run.manifest import Manifest
from launcher.run.run_secrets import for_display, shown_notes
from launcher.tracking.state.incidents import Incident
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.summary import RunSummary

#: Maximum number of incidents on the page. `monitor --once --json` lists all of them.
MAX_INCIDENTS_SHOWN = 50
#: Beyond this many checkpoints, only their count and range are shown.
MAX_CHECKPOINTS_LISTED = 6
#: Maximum number of points in the throughput plot. Each is the mean since the previous point.
MAX_THROUGHPUT_POINTS = 100


def render_html(history: RunHistory) -> str:
    """Render the report, escaping all text from logs."""
    state = history.state
    manifest = for_display(state.manifest)
    earlier = history.earlier
    best = find_best_losses(history.validation)
    group_incidents = [incident for incident in state.incidents if incident.replica is not None]
    outage_times = [(incident.first_symptom_at, incident.recovered_at or history.end) for incident in group_incidents]
    outage_steps = [
        (
            state.to_training_step(incident.lost_at_step),
            state.to_training_step(incident.recovered_at_step or state.step),
        )
        for incident in group_incidents
    ]
    incidents = _incidents_to_show(state)
    verdict = judge(history.snapshot, history.findings)
    was_stopped = state.finished or state.cancelled or verdict.health is Health.CANCELLED
    open_incidents = []
    if not was_stopped:
        open_incidents = [each for each in incidents if each.recovered_at is None]
    activities = {span.activity for lane in history.lanes.values() for span in lane}
    now = datetime.datetime.fromtimestamp(history.end).astimezone()

    return load_template("report.html.j2").render(
        history=history,
        state=state,
        manifest=manifest,
        verdict=verdict,
        was_stopped=was_stopped,
        services=service_phrases(history.snapshot),
        speed=describe_speed(history.snapshot),
        summary=history.snapshot.summary,
        open_incidents=open_incidents,
        activities=activities,
        failures=run_metrics.failure_metrics(state, history.end),
        training=run_metrics.training_metrics(state, is_halted=history.snapshot.is_halted),
        fingerprint=state.weights.latest_fingerprint(),
        surplus=sum(state.is_surplus(group) for group in state.groups.values()),
        outages=outage_times,
        incidents=incidents,
        costs=run_metrics.incident_costs(history.snapshot, incidents),
        restarts=_timed_restarts(state),
        startup_phases=median_startup_phases(state),
        flags=effective_flags(manifest.extra_args, without=RESUME_FIELDS),
        plan=_plan_by_topic(manifest),
        loss=plot_each_width(
            partial(
                plots.plot_by_step, history.losses, outage_steps, history.validation, best=best, earlier=earlier.losses
            )
        ),
        learning_rate=history.learning_rates
        and plot_each_width(partial(plots.plot_by_step, history.learning_rates, (), earlier=earlier.learning_rates)),
        gradient_norm=history.gradient_norms
        and plot_each_width(partial(plots.plot_by_step, history.gradient_norms, outage_steps)),
        best=best,
        sets=dict(zip(history.validation, itertools.cycle(plots.VALIDATION_COLORS), strict=False)),
        timeline=plot_each_width(
            partial(plots.plot_timeline, history.lanes, *throughput_series(history), outage_times, now.tzinfo)
        ),
        zone=now.tzname(),
    )


def _plan_by_topic(manifest: Manifest) -> dict[str, list[str]]:
    """Group the lines of the plan by their labels."""
    topics: dict[str, list[str]] = {"warning": [], **{topic.value: [] for topic in Topic}, "note": []}
    for line in (*manifest.plan_lines, *shown_notes(manifest)):
        label, _, text = line.partition(": ")
        if label in topics:
            topics[label].append(text)
        else:
            topics["note"].append(line)
    del topics[Topic.REPRODUCIBILITY.value]  # The run's details have the current state.
    return {label: lines for label, lines in topics.items() if lines}


def plot_each_width(plot: Callable[..., Markup]) -> Markup:
    """Draw a plot for wide and narrow screens, so that it is readable on a phone."""
    box = Markup('<div class="{}">{}</div>')
    return Markup().join(box.format(name, plot(width=width)) for name, width in plots.WIDTHS.items())


def _format_code_spans(text: str) -> Markup:
    """Escape a message, and convert its `code spans` to HTML."""
    parts = re.split(r"`([^`]*)`", sanitize_text(text))
    return Markup().join(
        Markup("<code>{}</code>").format(part) if i % 2 else escape(part) for i, part in enumerate(parts)
    )


def load_template(name: str) -> jinja2.Template:
    """Load a template, which sanitizes and escapes the strings that it prints."""

    def finalize(value: Any) -> Any:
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
        "format_code_spans": _format_code_spans,
        "lead_with_error": lead_with_error,
        "pluralize": pluralize,
        "format_duration": format_duration,
        "format_checkpoint_steps": format_checkpoint_steps,
        "format_hours": _format_hours,
        "format_throughput": _format_throughput,
        "hours_label": _hours_label,
        "incident_costs": run_metrics.incident_costs,
    }
    return environment.get_template(name)


def _format_hours(hours: float) -> str:
    return f"{hours:,.0f}" if hours >= 100 else f"{hours:.3g}"


def _format_throughput(summary: RunSummary) -> str:
    if summary.tokens_per_second:
        return f"{summary.tokens_per_second:,.0f} tokens/s"
    return f"{summary.steps_per_second:.3g} steps/s"


def _hours_label(states: Sequence[RunState]) -> str:
    are_on_gpus = all(state.manifest.hardware.get("device", "cuda") == "cuda" for state in states)
    return "GPU hours" if are_on_gpus else "Rank hours"


def format_checkpoint_steps(steps: Sequence[int]) -> str:
    if len(steps) > MAX_CHECKPOINTS_LISTED:
        return f"{len(steps)} from step {steps[0]:,} to {steps[-1]:,}"
    return f"step{'s' * (len(steps) > 1)} {', '.join(f'{step:,}' for step in steps)}"


def _incidents_to_show(state: RunState) -> Sequence[Incident]:
    """Select the latest incidents, preferring failures to planned exits."""
    failures_first = sorted(state.incidents, key=lambda incident: (incident.is_planned, -incident.opened_at))
    return sorted(failures_first[:MAX_INCIDENTS_SHOWN], key=lambda incident: -incident.opened_at)


def throughput_series(history: RunHistory) -> tuple[str, list[tuple[float, float]]]:
    """Return the unit of throughput, and points of (time, mean since the previous point)."""
    manifest = history.state.manifest
    if manifest.tokens_per_step and manifest.sync_every == 1:
        unit = "tokens per second"
        size = manifest.tokens_per_step
    else:
        unit = "steps per second"
        size = manifest.sync_every

    if not history.steps:
        return unit, []

    fraction = history.state.batch_schedule.mean_fraction
    interval = (history.steps[-1][0] - history.steps[0][0]) / MAX_THROUGHPUT_POINTS
    # No speed can be measured across a rollback, even if a group trained throughout.
    rollbacks = [t for (t, step), (_, next_step) in itertools.pairwise(history.steps) if next_step < step]
    halts = sorted([*_halt_times(history), *rollbacks])
    series = []
    for _, commits in itertools.groupby(history.steps, lambda commit: bisect.bisect_left(halts, commit[0])):
        points = _thin_out(list(commits), interval)
        series.append((points[0][0], 0.0))
        series += [
            (t, size * fraction(step_before, step) * (step - step_before) / (t - t_before))
            for (t_before, step_before), (t, step) in itertools.pairwise(points)
        ]
    if history.snapshot.is_halted and history.end > series[-1][0]:
        series.append((history.end, 0.0))
    return unit, series[1:]


def _halt_times(history: RunHistory) -> list[float]:
    """Return the middle of each gap in which no group trained."""
    spans = (span for lane in history.lanes.values() for span in lane)
    active = sorted((span.start, span.end) for span in spans if span.activity in ("training", "validating"))
    ends = itertools.accumulate((end for _, end in active), max)
    return [(end + start) / 2 for end, (start, _) in zip(ends, active[1:], strict=False) if start > end]


def _thin_out(commits: Sequence[tuple[float, int]], interval: float) -> list[tuple[float, int]]:
    """Space the commits ``interval`` seconds apart, keeping the first and the last."""
    points = [commits[0]]
    last_time, _ = commits[-1]
    for t, step in commits:
        if points[-1][0] + interval < t < last_time - interval:
            points.append((t, step))
    if last_time > points[-1][0]:
        points.append(commits[-1])
    return points


def _restart_began_at(incident: Incident) -> float:
    """Return when a restart began, excluding the time to detect a silent failure."""
    detected_at = incident.detected_at or incident.opened_at
    return detected_at if incident.is_silent else incident.first_symptom_at


def _timed_restarts(state: RunState) -> list[Incident]:
    """Return the restarts after failures, which the time to recover also covers, or else the planned ones."""
    timed = [
        incident
        for incident in state.incidents
        if incident.started_at and incident.recovered_at and incident.startup_phases and not incident.is_removed
    ]
    return [incident for incident in timed if not incident.is_planned] or timed


def _restart_phases(incident: Incident) -> dict[str, float]:
    waited = max(0.0, (incident.started_at or 0.0) - _restart_began_at(incident))
    return {"waiting for the restart": waited, **incident.startup_phases}


def median_startup_phases(state: RunState) -> dict[str, float]:
    """Return the seconds per startup phase of the restart with the median duration."""
    first_starts = [
        group.latest_attempt.startup_phases for group in state.groups.values() if group.latest_attempt.startup_phases
    ]
    restarts = [_restart_phases(incident) for incident in _timed_restarts(state)]
    starts = sorted(restarts or first_starts, key=lambda start: sum(start.values()))
    middle = starts[(len(starts) - 1) // 2 : len(starts) // 2 + 1]  # An even number of starts has two.
    phases = dict.fromkeys(itertools.chain(*middle))
    return {phase: statistics.mean(start.get(phase, 0.0) for start in middle) for phase in phases}
