"""Render one HTML page that compares the losses, costs and settings of several runs."""

from __future__ import annotations

import itertools
from collections.abc import Mapping, Sequence
from functools import partial

from markupsafe import Markup

from launcher.common.system import format_command
from launcher.config.extra_fields import RESUME_FIELDS
from launcher.config.flag_lists import flatten_fields
from launcher.extras.report import page, plots
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import judge
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import RunDir
from launcher.run.run_secrets import for_display
from launcher.slurm.commands import Slurm
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from launcher.tracking.watcher import Watcher


def render_comparison(runs: Sequence[RunDir]) -> str:
    snapshots = [_read_snapshot(run) for run in runs]
    states = [snapshot.state for snapshot in snapshots]
    styles = list(itertools.islice(itertools.cycle(plots.RUN_STYLES), len(runs)))
    by_tokens = all(state.manifest.tokens_per_step for state in states)  # A user's own code reports no tokens.
    return page.load_template("comparison.html.j2").render(
        snapshots=snapshots,
        states=states,
        summaries=[snapshot.summary for snapshot in snapshots],
        verdicts=[judge(snapshot, diagnose(snapshot)) for snapshot in snapshots],
        styles=styles,
        axis="tokens" if by_tokens else "step",
        charts=_plot_losses(states, styles, by_tokens=by_tokens),
        validation_sets=sorted({name for state in states for name in state.progress.validation}),
        settings=_differing_settings(runs, states),
    )


def _read_snapshot(run: RunDir) -> Snapshot:
    with Watcher.for_run(run, Slurm()) as watcher:
        watcher.poll(final=True)
        return watcher.snapshot()


def _plot_losses(
    states: Sequence[RunState], styles: Sequence[plots.RunStyle], *, by_tokens: bool
) -> dict[tuple[str, str], Markup]:
    """Plot the training loss and each validation set over the same range. The keys are the kind of loss and the set."""
    charts: dict[tuple[str, str], list[tuple[plots.RunStyle, Mapping[int, float]]]] = {}
    positions: list[int] = []
    for state, style in zip(states, styles, strict=True):
        curves = {("Training", ""): state.timeline.losses}
        curves |= {("Validation", name): curve for name, curve in state.timeline.validation.items()}
        for key, curve in curves.items():
            points = curve.points
            if by_tokens:
                points = {state.tokens_after(step): loss for step, loss in points.items()}
            if points:
                charts.setdefault(key, []).append((style, points))
                positions += [min(points), max(points)]
    return {
        key: page.plot_each_width(partial(plots.plot_runs, charts[key], (min(positions), max(positions))))
        for key in sorted(charts)
    }


def _differing_settings(runs: Sequence[RunDir], states: Sequence[RunState]) -> dict[str, list[str]]:
    """Return each run's value of the settings that differ, among those that any run has set."""
    saved_runs = [SavedRun(run, for_display(state.manifest)) for run, state in zip(runs, states, strict=True)]
    fields = {field for saved in saved_runs for field in (*saved.file_values, *saved.flags)} - {*RESUME_FIELDS}
    columns = [_read_settings(saved, state, sorted(fields)) for saved, state in zip(saved_runs, states, strict=True)]
    rows = {}
    for name in dict.fromkeys(itertools.chain(*columns)):
        values = [str(column.get(name, "")) for column in columns]
        if len(set(values)) > 1:
            rows[name] = values
    return rows


def _read_settings(saved: SavedRun, state: RunState, fields: Sequence[str]) -> dict[str, object]:
    manifest = saved.manifest
    resolved = flatten_fields(manifest.resolved_config)  # It also has the defaults, but older runs lack it.
    sizes = dict.fromkeys([manifest.group_size, state.size])  # They differ after `launcher scale`.
    ranks = [size * manifest.ranks_per_group for size in sizes]
    return {
        "Replica groups": ", finally ".join(map(str, sizes)) if manifest.uses_torchft else "none",
        "Ranks": "" if manifest.kind.has_own_environment else ", finally ".join(map(str, ranks)),
        "Method": manifest.method,
        "Tokens per step": f"{manifest.tokens_per_step:,}" if manifest.tokens_per_step else "",
        "Resumed from": f"{manifest.resumed_run}, step {manifest.initial_step:,}" if manifest.resumed_run else "",
        "Command": format_command(manifest.script, manifest.script_args) if manifest.script else "",
        **{field: resolved.get(field, saved.value(field, "")) for field in fields},
        **{f"Version of {package}": version for package, version in manifest.versions.items()},
    }
