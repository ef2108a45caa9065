"""Draw the report's plots as SVG that takes its colors from the page's style sheet."""

from __future__ import annotations

import datetime
import io
import itertools
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any, NamedTuple

import matplotlib as mpl
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, MaxNLocator

from launcher.extras.report.run_history import ActivitySpan

#: Placeholder colors. `_to_svg` replaces each with the CSS variable of the same name.
COLOR_NAMES = ("line", "curve", "earlier", "training", "validating", "healing", "waiting", "stalled", "lost", "slow")
COLORS = {name: f"#0a0b{number:02x}" for number, name in enumerate(COLOR_NAMES)}
STYLE: Any = {
    "svg.fonttype": "none",
    "font.size": 11,
    "axes.edgecolor": COLORS["line"],
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "grid.color": COLORS["line"],
    "xtick.color": COLORS["line"],
    "ytick.left": False,
}
#: matplotlib measures sizes in inches, and the page in points.
POINTS_PER_INCH = 72
#: Plot widths by CSS class. The page shows the plot that suits the width of the screen.
WIDTHS = {"wide": 1060 / POINTS_PER_INCH, "narrow": 340 / POINTS_PER_INCH}
CURVE_HEIGHT = 170 / POINTS_PER_INCH
#: Height limits in points for one replica group's bar, and the total height that the bars share if there are many.
MAX_BAR_HEIGHT = 26.0
MIN_BAR_HEIGHT = 2.0
TOTAL_BAR_HEIGHT = 700
#: Height in points of the group number next to a bar.
LABEL_HEIGHT = 14
#: matplotlib represents time in days.
DAY_SECONDS = 86400.0
#: Tick label formats for ticks that are years, months, days, hours, minutes or seconds apart.
TIME_FORMATS = ["%Y", "%b", "%b %d", "%H:%M", "%H:%M", "%H:%M:%S"]
#: Colors of the validation sets, reused cyclically if there are more sets.
VALIDATION_COLORS = ("healing", "training", "lost", "waiting")


class RunStyle(NamedTuple):
    """How a comparison draws one run. matplotlib and CSS have the same names for these lines."""

    line: str
    color: str


RUN_STYLES = [
    RunStyle(line, color)
    for line in ("solid", "dashed", "dotted")
    for color in ("curve", "healing", "training", "lost", "stalled", "slow")
]
#: A compared curve with at most this many points marks each of them.
MAX_MARKED_POINTS = 30


def plot_by_step(
    values: Mapping[int, float],
    outages: Sequence[tuple[float, float]],
    validation: Mapping[str, Mapping[int, float]] = MappingProxyType({}),
    *,
    best: Mapping[str, tuple[int, float]] = MappingProxyType({}),
    earlier: Mapping[int, float] = MappingProxyType({}),
    width: float,
) -> Markup:
    """Plot a metric by step after its ``earlier`` values in other runs, shading the step ranges in ``outages``.

    ``best`` has the point to mark in each ``validation`` curve.
    """
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(width, CURVE_HEIGHT), layout="constrained")
        axes = figure.subplots()
        _shade_outages(axes, outages)
        if earlier:
            connected = {**earlier, **dict(sorted(values.items())[:1])}
            axes.plot(*_sorted_points(connected), color=COLORS["earlier"], linewidth=1.8)
        axes.plot(*_sorted_points(values), color=COLORS["curve"], linewidth=1.8)
        for color, (name, losses) in zip(itertools.cycle(VALIDATION_COLORS), validation.items(), strict=False):
            axes.plot(*_sorted_points(losses), color=COLORS[color], linewidth=1.8, marker="o", markersize=4)
            if name in best:
                axes.plot(*best[name], color=COLORS[color], marker="o", markersize=11, fillstyle="none", clip_on=False)

        axes.margins(x=0)
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
        return _to_svg(figure)


def plot_runs(
    curves: Sequence[tuple[RunStyle, Mapping[int, float]]], x_range: tuple[int, int], *, width: float
) -> Markup:
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(width, 1.5 * CURVE_HEIGHT), layout="constrained")
        axes = figure.subplots()
        for style, points in curves:
            axes.plot(
                *_sorted_points(points),
                color=COLORS[style.color],
                linestyle=style.line,
                marker="o" if len(points) <= MAX_MARKED_POINTS else "",
                markersize=4,
                clip_on=False,
            )
        first, last = x_range
        axes.set_xlim(first, max(last, first + 1))
        axes.xaxis.set_major_locator(MaxNLocator("auto", integer=True))
        axes.xaxis.set_major_formatter(lambda count, _: EngFormatter(sep="")(count).replace("G", "B"))
        return _to_svg(figure)


def _sorted_points(losses: Mapping[int, float]) -> tuple[list[int], list[float]]:
    steps = sorted(losses)
    return steps, [losses[step] for step in steps]


def plot_timeline(
    lanes: Mapping[int, Sequence[ActivitySpan]],
    unit: str,
    speeds: Sequence[tuple[float, float]],
    outages: Sequence[tuple[float, float]],
    zone: datetime.tzinfo | None,
    *,
    width: float,
) -> Markup:
    """Plot an activity bar per group above the throughput. ``lanes`` must not be empty.

    Each item of ``speeds`` is the end time of a measurement interval and its value. ``outages`` are the time ranges in
    which a replica group was missing.
    """
    bar = max(MIN_BAR_HEIGHT, min(MAX_BAR_HEIGHT, TOTAL_BAR_HEIGHT / len(lanes)))
    all_bars = len(lanes) * bar / POINTS_PER_INCH
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(width, CURVE_HEIGHT + all_bars), layout="constrained")
        above, below = figure.subplots(2, sharex=True, height_ratios=[all_bars, CURVE_HEIGHT])
        _draw_bars(above, lanes, label_interval=-(-LABEL_HEIGHT // int(bar)))
        _shade_outages(below, [(start / DAY_SECONDS, end / DAY_SECONDS) for start, end in outages])
        _draw_throughput(below, unit, speeds)

        locator = AutoDateLocator(zone, minticks=2, maxticks=max(6, int(width * 0.7)))
        below.xaxis.set_major_locator(locator)
        below.xaxis.set_major_formatter(ConciseDateFormatter(locator, zone, formats=TIME_FORMATS, show_offset=False))
        return _to_svg(figure)


def _draw_bars(axes: Axes, lanes: Mapping[int, Sequence[ActivitySpan]], label_interval: int) -> None:
    for row, lane in enumerate(lanes.values()):
        # Spans have a border and losses are drawn last, so that even a brief loss in a long run is visible.
        spans = sorted(lane, key=lambda span: span.activity in ("stalled", "lost"))
        colors = [COLORS[span.activity] for span in spans]
        axes.broken_barh(
            [(span.start / DAY_SECONDS, (span.end - span.start) / DAY_SECONDS) for span in spans],
            (row - 0.38, 0.76),
            facecolors=colors,
            edgecolors=colors,
            linewidth=0.8,
        )

    axes.set_yticks(range(0, len(lanes), label_interval), [str(replica) for replica in lanes][::label_interval])
    axes.set_ylim(len(lanes) - 0.5, -0.5)
    axes.grid(visible=False)
    axes.spines[:].set_visible(False)
    axes.tick_params(axis="x", length=0)


def _draw_throughput(axes: Axes, unit: str, speeds: Sequence[tuple[float, float]]) -> None:
    times = [t / DAY_SECONDS for t, _ in speeds]
    values = [value for _, value in speeds]
    axes.fill_between(times, values, step="pre", color=COLORS["curve"], alpha=0.25, linewidth=0)
    axes.plot(times, values, drawstyle="steps-pre", color=COLORS["curve"], linewidth=1.5)
    axes.set_title(unit, loc="left", fontsize=11)
    axes.set_ylim(bottom=0)
    axes.yaxis.set_major_formatter(EngFormatter(sep=""))
    axes.margins(x=0)
    if not speeds:
        axes.set_yticks([0])


def _shade_outages(axes: Axes, outages: Sequence[tuple[float, float]]) -> None:
    axes.broken_barh(
        [(start, end - start) for start, end in outages],
        (0.0, 1.0),
        transform=axes.get_xaxis_transform(),
        color=COLORS["lost"],
        alpha=0.13,
        linewidth=0.8,
    )


def _to_svg(figure: Figure) -> Markup:
    """Convert a figure to inline SVG that uses the page's CSS color variables."""
    text = io.StringIO()
    no_metadata = dict.fromkeys(["Date", "Creator", "Format", "Type"])
    figure.savefig(text, format="svg", metadata=no_metadata, transparent=True)

    svg = text.getvalue()
    for name, color in COLORS.items():
        svg = svg.replace(color, f"var(--{name})")
    return Markup(svg[svg.index("<svg") :])  # noqa: S704 - numbers only, no text from a log
