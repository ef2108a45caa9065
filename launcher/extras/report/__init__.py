"""Generate the HTML report of a run, and its W&B dashboard."""

import os
from pathlib import Path

from launcher.common.files import write_atomic
from launcher.extras.report.page import render_html
from launcher.extras.report.run_history import RunHistory, read_history
from launcher.run.directory import RunDir

__all__ = ["RunHistory", "read_history", "render_html", "write_report"]


def write_report(run: RunDir) -> Path:
    """Write the report to the run directory if it is writable, or else to the current one."""
    path = run.report if os.access(run.path, os.W_OK) else Path(f"{run.name}.html")
    write_atomic(path, render_html(read_history(run)))
    return path
