"""The report as an HTML page: one file that loads nothing."""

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

#: Incidents on the page, the newest ones. `monitor --once --json` has all.
MAX_INCIDENTS_SHOWN = 50
#: Checkpoints that are named one by one.
MAX_CHECKPOINTS_LISTED = 6
#: Measurements of the speed in the picture. Each is the mean over the steps since the one before.
MAX_THROUGHPUT_POINTS = 100


def render_html(story: RunHistory) -> str:
    """The page. Every text is escaped, for it may come from a log."""
    state = story.state
    losses_of_groups = [incident for incident in state.incidents if incident.replica is not None]
    times_away = [(incident.first_sign, incident.recovered_at or story.end) for incident in losses_of_groups]
    steps_away = [
        (
            state.to_training_step(incident.lost_at_step),
            state.to_training_step(incident.recovered_at_step or state.step),
        )
        for incident in losses_of_groups
    ]
    now = datetime.datetime.fromtimestamp(story.end).astimezone()

    return _load_template().render(
        story=story,
        state=state,
        manifest=state.manifest,
        status="trained to the last step" if state.finished else _describe_status(state),
        figures=run_metrics.failure_metrics(state),
        training=run_metrics.training_metrics(state),
        fingerprint=state.weights.latest_fingerprint(),
        surplus=sum(state.is_surplus(group) for group in state.groups.values()),
        away=times_away,
        incidents=_incidents_to_show(state),
        start_of_a_group=median_startup_phases(state),
        loss=plots.plot_loss(story.losses, steps_away, story.validation),
        sets=dict(zip(story.validation, itertools.cycle(plots.VALIDATION_COLORS), strict=False)),
        timeline=plots.plot_timeline(story.lanes, *throughput_series(story), times_away, now.tzinfo),
        zone=now.tzname(),
    )


def _load_template() -> jinja2.Template:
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
        "amount": format_count,
        "of_step": format_step_breakdown,
        "clock": format_time,
        "plural": pluralize,
        "seconds": format_duration,
        "steps_in_words": format_checkpoint_steps,
    }
    return environment.get_template("report.html.j2")


def format_checkpoint_steps(steps: Sequence[int]) -> str:
    """The steps of checkpoints; of many, the first and the last."""
    if len(steps) > MAX_CHECKPOINTS_LISTED:
        return f"{len(steps)} of steps {steps[0]:,} to {steps[-1]:,}"
    return f"step{'s' * (len(steps) > 1)} {', '.join(f'{step:,}' for step in steps)}"


def _describe_status(state: RunState) -> str:
    if state.cancelled:
        return f"cancelled at {state.step_unit} {state.step}"
    counts = Counter(group.state.value.lower() for group in state.groups.values())
    return "replica groups: " + ", ".join(f"{count} {name}" for name, count in counts.most_common())


def _incidents_to_show(state: RunState) -> Sequence[Incident]:
    """The newest incidents first. A long run has many planned departures, which must not hide its failures."""
    failures_first = sorted(state.incidents, key=lambda incident: (incident.is_planned, -incident.opened_at))
    return sorted(failures_first[:MAX_INCIDENTS_SHOWN], key=lambda incident: -incident.opened_at)


def throughput_series(story: RunHistory) -> tuple[str, list[tuple[float, float]]]:
    """How fast the run was: the unit, and (time, value) since the time before."""
    manifest = story.state.manifest
    if manifest.tokens_per_step and manifest.sync_every == 1:
        unit = "tokens per second"
        size = manifest.tokens_per_step
    else:
        unit = "steps per second"
        size = manifest.sync_every

    apart = (story.end - story.start) / MAX_THROUGHPUT_POINTS
    marks = [(story.start, 0)]
    for t, step in story.steps:
        if t - marks[-1][0] >= apart:
            marks.append((t, step))

    measured = [
        (t, size * (step - step_before) / (t - t_before))
        for (t_before, step_before), (t, step) in itertools.pairwise(marks[1:])
    ]
    return unit, measured


def median_startup_phases(state: RunState) -> dict[str, float]:
    """Where the seconds of a start went: of the median recovery, else of the median first start."""
    recoveries = [
        {"until it was started again": max(0.0, incident.started_at - incident.first_sign), **incident.startup_phases}
        for incident in state.incidents
        if incident.started_at is not None and incident.recovered_at is not None and incident.startup_phases
    ]
    first_starts = [
        group.latest_attempt.startup_phases for group in state.groups.values() if group.latest_attempt.startup_phases
    ]
    starts = sorted(recoveries or first_starts, key=lambda start: sum(start.values()))
    return starts[len(starts) // 2] if starts else {}
