"""Format the results of a comparison as Markdown."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from launcher.common.version import describe_version
from launcher.tools.compare.comparison import Comparison
from launcher.tools.compare.measurement import Measurement

BASELINE = "Plain HSDP"


@dataclass(kw_only=True)
class Row:
    """A system's result, which is filled in while its job runs."""

    system: str
    measurement: Measurement | None = None
    problem: str = "the comparison was interrupted"
    """Why there is no measurement."""
    transport: str = ""
    nodes: str = ""
    hardware: Sequence[str] = ()


def format_report(comparison: Comparison, rows: Sequence[Row]) -> Iterator[str]:
    baseline = next((row.measurement for row in rows if row.system == BASELINE), None)
    yield f"| System | Tokens/s per GPU | Of {BASELINE} | Range | GiB per GPU | Transport | Nodes |"
    yield "|---|--:|--:|--:|--:|---|---|"
    for row in rows:
        yield f"| {' | '.join([row.system, *_format_figures(row.measurement, baseline), row.transport, row.nodes])} |"

    yield ""
    yield from (f"- {row.system} has no result: {row.problem}" for row in rows if row.measurement is None)
    yield f"- Training: {comparison.description}"
    yield f"- Measured: steps {comparison.warm_up_steps + 1} to {comparison.steps}, without failures or checkpoints"
    for hardware in sorted({each for row in rows for each in row.hardware}) or ["unknown"]:
        yield f"- Node: {hardware}"
    yield f"- Kit: {describe_version()}"


def _format_figures(measurement: Measurement | None, baseline: Measurement | None) -> list[str]:
    if measurement is None:
        return ["**no result**", "", "", ""]
    return [
        f"{measurement.speed:,.0f}",
        f"{measurement.speed / baseline.speed:.1%}" if baseline and baseline.speed else "",
        f"{min(measurement.speeds):,.0f} to {max(measurement.speeds):,.0f}",
        f"{measurement.memory_gib:.1f}",
    ]
