"""Detect a Python process that crashed in a shell script that nevertheless exited with 0."""

from __future__ import annotations

import contextlib
import json
import re
import time
from collections.abc import Iterator
from pathlib import Path

from launcher.common.logs import logger
from launcher.common.protocol.exit_causes import ExitInfo
from launcher.node.exit_diagnosis import Failure
from launcher.node.hangs.rank_stacks import read_log_tail

#: A line of a shell script that checks the exit code of Python.
CHECKED_PYTHON = re.compile(r"\s*(?:if|elif|while|until)\b.*\bpython|[^#]*\bpython.*\|\|")
#: Output of a training that failed without an exception: a missing program or script, bad arguments, or a signal.
FATAL_OUTPUT = re.compile(
    r"\b(?:python[\d.]*|torchrun|accelerate|deepspeed): (?:command not found|not found|can't open file)"
    r"|^\S+\.py: error: |(?:Segmentation fault|Killed|Aborted|Illegal instruction|Bus error) .*\bpython"
)
#: A command that keeps running for longer than this after a crash, or prints more lines, did its work by other means.
AFTERMATH_SECONDS = 60.0
AFTERMATH_LINES = 5


def find_masked_crash(ranks_dir: Path, script: str, *, has_ranks: bool) -> Failure | None:
    """Return a failure if Python crashed in a shell script that exited with 0.

    This only logs a warning if a restart could repeat finished work, or if the script may have expected the crash, as
    in ``python probe.py || fallback``.

    Args:
        ranks_dir: The directory with the attempt's log and errors.
        script: The text of the shell script.
        has_ranks: True if any process of the attempt became a rank.
    """
    lines = [line for line in script.replace("\\\n", " ").splitlines() if " -c " not in line]
    for message, t, ending in _crashes(ranks_dir):
        reason = f"Python crashed, although the command exited with 0: {message}"
        if has_ranks or time.time() - t > AFTERMATH_SECONDS or any(map(CHECKED_PYTHON.match, lines)):
            logger.warning(f"warning: {reason}")
            return None
        return Failure(reason=reason, ending=ending, t=t, output=str(ranks_dir / "0.log"))
    return None


def _crashes(ranks_dir: Path) -> Iterator[tuple[str, float, ExitInfo]]:
    """Yield the message, time and classification of each crash."""
    for path in sorted(ranks_dir.glob("*.error")):
        with contextlib.suppress(OSError, ValueError, KeyError):
            error = json.loads(path.read_text())
            if not re.search(r" at <(string|stdin)>:", error["error"]):
                yield error["message"], error["t"], ExitInfo.from_event(error)
    log = ranks_dir / "0.log"
    with contextlib.suppress(OSError):
        for line in filter(FATAL_OUTPUT.search, read_log_tail(log).splitlines()[-AFTERMATH_LINES:]):
            yield line[:300], log.stat().st_mtime, ExitInfo()
