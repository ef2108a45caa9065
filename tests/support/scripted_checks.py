"""Checks for `launcher gpu-check` that pass, fail or hang on purpose."""

from __future__ import annotations

import subprocess
import time
from collections.abc import Iterator

from launcher.tools.gpu_check.check_context import CheckContext, Problem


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
