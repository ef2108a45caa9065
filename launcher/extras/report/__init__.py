"""Generate the HTML report of a run, the comparison of several runs, and the W&B dashboard."""

import os
from collections.abc import Sequence
from pathlib import Path

from launcher.common.files import write_atomic
from launcher.extras.report.comparison import render_comparison
from launcher.extras.report.page import render_html
from launcher.extras.report.run_history import RunHistory, read_history
from launcher.run.directory import RunDir

__all__ = ["RunHistory", "read_history", "render_html", "write_comparison", "write_report"]


def write_report(run: RunDir) -> Path:
    """Write the report to the run directory if it is writable, or else to the current one."""
    path = run.report if os.access(run.path, os.W_OK) else Path(f"{run.name}.html")
    write_atomic(path, render_html(read_history(run)))
    return path


def write_comparison(runs: Sequence[RunDir]) -> Path:
    """Write the comparison to the first run's directory if it is writable, or else to the current one."""
    first = runs[0]
    path = first.comparison if os.access(first.path, os.W_OK) else Path(f"{first.name}-comparison.html")
    write_atomic(path, render_comparison(runs))
    return path
