"""Generate the HTML report of a run, the comparison of several runs, and the W&B dashboard."""

import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.common.files import write_atomic
from launcher.extras.report.comparison import render_comparison
from launcher.extras.report.page import render_html
from launcher.extras.report.run_history import RunHistory, read_history
from launcher.run.directory import RunDir

__all__ = ["RunHistory", "read_history", "render_html", "write_comparison", "write_report"]


def write_report(run: RunDir) -> Path:
    path = _choose_path(run.report, f"{run.name}.html", [run])
    write_atomic(path, render_html(read_history(run)))
    return path


def write_comparison(runs: Sequence[RunDir]) -> Path:
    path = _choose_path(runs[0].comparison, f"{runs[0].name}-comparison.html", runs)
    write_atomic(path, render_comparison(runs))
    return path


def _choose_path(in_run: Path, local_name: str, runs: Sequence[RunDir]) -> Path:
    """Return the path in the run directory if that is writable, or else one in the current directory."""
    if os.access(in_run.parent, os.W_OK):
        return in_run
    if os.access(".", os.W_OK):
        return Path(local_name)
    paths = shlex.join(str(run.path.absolute()) for run in runs)
    raise UsageError(f"cannot write the report here: run `launcher report {paths}` in a writable directory")
