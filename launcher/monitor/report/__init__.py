"""The report of a run: a web page about what happened.

- `run_history.py`: reads a run from beginning to end
- `page.py`: writes the page, with `report.html.j2`; `plots.py`: draws its pictures
- `dashboard.py`: charts in W&B
"""

import os
from pathlib import Path

from launcher.common.files import write_atomic
from launcher.monitor.report.page import render_html
from launcher.monitor.report.run_history import RunHistory, read_history
from launcher.run import RunDir

__all__ = ["RunHistory", "read_history", "render_html", "write_report"]


def write_report(run: RunDir) -> Path:
    """Write the page of a run, which may still go on; returns where it is: in this folder, if the run is of another
    user who lets nobody write there."""
    place = run.report if os.access(run.path, os.W_OK) else Path(f"{run.name}.html")
    write_atomic(place, render_html(read_history(run)))
    return place
