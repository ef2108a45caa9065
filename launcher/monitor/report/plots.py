"""Draws the pictures of a report. They are SVG, and take their colours from the page's style sheet."""

from __future__ import annotations

import datetime
import io
import itertools
from collections.abc import Mapping, Sequence
from types import MappingProxyType
from typing import Any

import matplotlib as mpl
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.dates import AutoDateLocator, ConciseDateFormatter
from matplotlib.figure import Figure
from matplotlib.ticker import EngFormatter, MaxNLocator

from launcher.monitor.report.run_history import ActivitySpan

#: Colours are drawn as these numbers. The SVG has the page's variables of the same names instead.
COLORS = {
    name: f"#0a0b{number:02x}"
    for number, name in enumerate(["line", "curve", "training", "validating", "healing", "waiting", "lost"])
}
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
#: matplotlib has sizes in inches, and the page in points.
POINTS_PER_INCH = 72
WIDTH = 1060 / POINTS_PER_INCH
CURVE_HEIGHT = 170 / POINTS_PER_INCH
#: Points for the bar of a replica group, and for all of them if there are many.
MAX_BAR_HEIGHT = 26.0
MIN_BAR_HEIGHT = 2.0
TOTAL_BAR_HEIGHT = 700
#: Points that the number of a group needs beside its bar.
LABEL_HEIGHT = 14
#: matplotlib counts time in days.
DAY_SECONDS = 86400.0
#: How a time is written where the marks are years, months, days, hours, minutes or seconds apart.
TIME_FORMATS = ["%Y", "%b", "%b %d", "%H:%M", "%H:%M", "%H:%M:%S"]
#: Colours of the validation sets. With more sets, they begin again.
VALIDATION_COLORS = ("healing", "training", "lost", "waiting")


def plot_loss(
    losses: Mapping[int, float],
    away: Sequence[tuple[float, float]],
    validation: Mapping[str, Mapping[int, float]] = MappingProxyType({}),
) -> Markup:
    """The loss by step, also of each validation set. Between the steps in ``away``, a replica group was missing."""
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, CURVE_HEIGHT), layout="constrained")
        axes = figure.subplots()
        _shade_outages(axes, away)
        axes.plot(*_sorted_points(losses), color=COLORS["curve"], linewidth=1.8)
        for colour, values in zip(itertools.cycle(VALIDATION_COLORS), validation.values(), strict=False):
            axes.plot(*_sorted_points(values), color=COLORS[colour], linewidth=1.8, marker="o", markersize=4)

        axes.margins(x=0)
        axes.xaxis.set_major_locator(MaxNLocator(integer=True))
        return _to_svg(figure)


def _sorted_points(losses: Mapping[int, float]) -> tuple[list[int], list[float]]:
    steps = sorted(losses)
    return steps, [losses[step] for step in steps]


def plot_timeline(
    lanes: Mapping[int, Sequence[ActivitySpan]],
    unit: str,
    speeds: Sequence[tuple[float, float]],
    away: Sequence[tuple[float, float]],
    zone: datetime.tzinfo | None,
) -> Markup:
    """A bar for every replica group, above the speed of the run at the same times. Each of the ``speeds`` has the time
    until which it was measured. Between the times in ``away``, a replica group was missing."""
    bar = max(MIN_BAR_HEIGHT, min(MAX_BAR_HEIGHT, TOTAL_BAR_HEIGHT / len(lanes)))
    all_bars = len(lanes) * bar / POINTS_PER_INCH
    with mpl.rc_context(STYLE):
        figure = Figure(figsize=(WIDTH, CURVE_HEIGHT + all_bars), layout="constrained")
        above, below = figure.subplots(2, sharex=True, height_ratios=[all_bars, CURVE_HEIGHT])
        _draw_bars(above, lanes, every=-(-LABEL_HEIGHT // int(bar)))
        _shade_outages(below, [(start / DAY_SECONDS, end / DAY_SECONDS) for start, end in away])
        _draw_throughput(below, unit, speeds)

        locator = AutoDateLocator(zone)
        below.xaxis.set_major_locator(locator)
        below.xaxis.set_major_formatter(ConciseDateFormatter(locator, zone, formats=TIME_FORMATS, show_offset=False))
        return _to_svg(figure)


def _draw_bars(axes: Axes, lanes: Mapping[int, Sequence[ActivitySpan]], every: int) -> None:
    """``every``: which of the groups get their number."""
    for row, lane in enumerate(lanes.values()):
        # Even the shortest loss of a long run is seen: it has a border, and is drawn last.
        spans = sorted(lane, key=lambda span: span.activity == "lost")
        colours = [COLORS[span.activity] for span in spans]
        axes.broken_barh(
            [(span.start / DAY_SECONDS, (span.end - span.start) / DAY_SECONDS) for span in spans],
            (row - 0.38, 0.76),
            facecolors=colours,
            edgecolors=colours,
            linewidth=0.8,
        )

    axes.set_yticks(range(0, len(lanes), every), [str(replica) for replica in lanes][::every])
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


def _shade_outages(axes: Axes, away: Sequence[tuple[float, float]]) -> None:
    axes.broken_barh(
        [(start, end - start) for start, end in away],
        (0.0, 1.0),
        transform=axes.get_xaxis_transform(),
        color=COLORS["lost"],
        alpha=0.13,
        linewidth=0.8,
    )


def _to_svg(figure: Figure) -> Markup:
    """The picture with the colours of the page."""
    text = io.StringIO()
    nothing = dict.fromkeys(["Date", "Creator", "Format", "Type"])
    figure.savefig(text, format="svg", metadata=nothing, transparent=True)

    svg = text.getvalue()
    for name, colour in COLORS.items():
        svg = svg.replace(colour, f"var(--{name})")
    return Markup(svg[svg.index("<svg") :])  # noqa: S704 - numbers only, no text from a log
