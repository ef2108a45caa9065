"""Generate the HTML report of a run, and its W&B dashboard.

- `run_history.py`: replays a run's events to collect its history
- `page.py`: renders the report from the template `report.html.j2`
- `plots.py`: draws the report's plots
- `dashboard.py`: creates a W&B workspace with charts
"""

import os
from pathlib import Path

from launcher.common.files import write_atomic
from launcher.monitor.report.page import render_html
from launcher.monitor.report.run_history import RunHistory, read_history
from launcher.run import RunDir

__all__ = ["RunHistory", "read_history", "render_html", "write_report"]


def write_report(run: RunDir) -> Path:
    """Read the logs, query Slurm, write the HTML report to the run (or else current) directory, and return its path.

    The current directory is used if the run directory is not writable. An existing report is overwritten.
    """
    path = run.report if os.access(run.path, os.W_OK) else Path(f"{run.name}.html")
    write_atomic(path, render_html(read_history(run)))
    return path
