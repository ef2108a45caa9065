"""Render one HTML page that compares the losses, costs and settings of several runs."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from functools import partial
from typing import NamedTuple

from markupsafe import Markup

from launcher.extras.report import page, plots
from launcher.extras.report.differences import find_differences
from launcher.extras.report.earlier_runs import (
    Part,
    find_best_losses,
    join_validation,
    read_parts,
    sum_costs,
    validation_curves,
)
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import judge
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.state.snapshot import Snapshot
from launcher.tracking.watcher import Watcher

Curves = list[tuple[plots.RunStyle, Mapping[int, float]]]


class Chart(NamedTuple):
    title: str
    plot: Markup


def render_comparison(runs: Sequence[RunDir]) -> str:
    snapshots = [_read_snapshot(run) for run in runs]
    states = [snapshot.state for snapshot in snapshots]
    summaries = [snapshot.summary for snapshot in snapshots]
    histories = [read_parts(SavedRun(run, state.manifest), state) for run, state in zip(runs, states, strict=True)]
    styles = list(itertools.islice(itertools.cycle(plots.RUN_STYLES), len(runs)))
    return page.load_template("comparison.html.j2").render(
        snapshots=snapshots,
        states=states,
        summaries=summaries,
        totals=[
            sum_costs(parts, summary.gpu_hours if summary else None)
            for parts, summary in zip(histories, summaries, strict=True)
        ],
        best=[find_best_losses(join_validation(parts)) for parts in histories],
        verdicts=[judge(snapshot, diagnose(snapshot)) for snapshot in snapshots],
        styles=styles,
        charts=_plot_losses(histories, styles),
        validation_sets=sorted({name for state in states for name in state.progress.validation}),
        settings=find_differences(runs, states),
    )


def _read_snapshot(run: RunDir) -> Snapshot:
    with Watcher.for_run(run, Slurm()) as watcher:
        watcher.poll(final=True)
        return watcher.snapshot()


def _plot_losses(histories: Sequence[Sequence[Part]], styles: Sequence[plots.RunStyle]) -> list[Chart]:
    """Plot the training loss and each validation set over the same range.

    Short branches would be squeezed behind their shared past, so they get a second chart that starts at their fork.
    """
    # A user's own code reports no tokens.
    by_tokens = all(part.state.manifest.tokens_per_step for parts in histories for part in parts)

    def position(part: Part, step: int) -> int:
        return part.state.tokens_after(step) if by_tokens else step

    by_title: dict[str, Curves] = {}
    ends = []
    for parts, style in zip(histories, styles, strict=True):
        if parts[-1].state.manifest.is_scoring:  # Its step 0 does not tell how long the weights were trained.
            continue
        pieces = {"Training loss": [(part, part.state.timeline.losses) for part in parts]}
        pieces |= {f"Validation loss on {name}": curves for name, curves in validation_curves(parts).items()}
        end = 0
        for title, curves in pieces.items():
            points = {position(part, step): loss for part, curve in curves for step, loss in part.points(curve).items()}
            if points:
                by_title.setdefault(title, []).append((style, points))
                end = max(end, *points)
        ends.append(end)

    first = min((min(points) for curves in by_title.values() for _, points in curves), default=0)
    last = max(ends, default=0)
    shared = _find_last_shared_step(histories)
    fork = position(*shared) if shared else 0
    has_short_branches = (first + last) / 2 < fork < min(ends, default=0)
    charts = []
    for name, plotted in sorted(by_title.items()):
        title = f"{name} by {'tokens' if by_tokens else 'step'}"
        charts.append(Chart(title, page.plot_each_width(partial(plots.plot_runs, plotted, (first, last)))))
        if has_short_branches:
            late = [(style, {x: loss for x, loss in points.items() if x >= fork}) for style, points in plotted]
            charts.append(
                Chart(f"{title}, from the fork", page.plot_each_width(partial(plots.plot_runs, late, (fork, last))))
            )
    return charts


def _find_last_shared_step(histories: Sequence[Sequence[Part]]) -> tuple[Part, int] | None:
    """Return the latest run that all histories contain, and the last step that they all take from it."""
    last_steps = [{part.run.name: part.last_step for part in parts} for parts in histories]
    for part in reversed(histories[0]):
        step = min(each.get(part.run.name, 0) for each in last_steps)
        if 0 < step < math.inf:
            return part, int(step)
    return None
