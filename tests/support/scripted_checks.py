"""Checks for `launcher gpu-check` that pass, fail or hang on purpose."""

from __future__ import annotations

import os
import subprocess
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

from launcher.tools.gpu_check.check_context import CheckContext, Problem
from launcher.tools.gpu_check.rank_pool import call_in_ranks


def passes(context: CheckContext) -> Iterator[str]:
    yield f"- passes on {context.request.device}"


def reports_problem(context: CheckContext) -> Iterator[str]:
    yield Problem("- the weights differ")
    yield "- continues after the problem"


def crashes(context: CheckContext) -> Iterator[str]:
    yield "- reported before the crash"
    raise RuntimeError("no such device")


def hangs(context: CheckContext) -> Iterator[str]:
    yield "- reported before the hang"
    child = subprocess.Popen(["sleep", "600"])
    (context.folder / "child").write_text(f"{child.pid}\n")
    time.sleep(600)


def hangs_in_ranks(context: CheckContext) -> Iterator[str]:
    call_in_ranks(context, partial(_hang_in_rank, context.folder), ranks=1, seconds=600, env={})
    yield "- the ranks did not hang"


def _hang_in_rank(folder: Path) -> None:
    (folder / f"{os.getpid()}.rank").touch()
    time.sleep(600)
