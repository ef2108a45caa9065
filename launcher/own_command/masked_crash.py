"""Detect a training that crashed before it started, in a shell script that nevertheless exited with 0."""

from __future__ import annotations

import contextlib
import json
import re
import time
from pathlib import Path

from launcher.common.endings import Ending
from launcher.common.launcher_log import log_error
from launcher.recovery.failures import Failure

#: A line of a shell script that checks the exit code of Python.
CHECKED_PYTHON = re.compile(r"\s*(?:if|elif|while|until)\b.*\bpython|[^#]*\bpython.*\|\|")
#: A command that keeps running for longer than this after a crash did its work by other means.
AFTERMATH_SECONDS = 60.0


def masked_crash(ranks_dir: Path, script: str) -> Failure | None:
    """Return the uncaught exception that ended a Python process of the attempt, if the shell script ignored it.

    Call this only if the command exited with 0 and no rank started. An exception that the script may have expected, as
    in ``python probe.py || fallback``, is only logged. One in ``python -c`` is ignored.

    Args:
        ranks_dir: The directory to which the hooks wrote the attempt's errors.
        script: The text of the shell script that the command runs, or empty if there is none.
    """
    lines = [line for line in script.replace("\\\n", " ").splitlines() if " -c " not in line]
    for path in sorted(ranks_dir.glob("*.error")):
        with contextlib.suppress(OSError, ValueError, KeyError):
            error = json.loads(path.read_text())
            if re.search(r" at <(string|stdin)>:", error["error"]):
                continue
            reason = f"Python crashed before training started, although the command exited with 0: {error['message']}"
            if time.time() - error["t"] < AFTERMATH_SECONDS and not any(map(CHECKED_PYTHON.match, lines)):
                return Failure(
                    reason=reason, ending=Ending.of_event(error), t=error["t"], output=str(ranks_dir / "0.log")
                )
            log_error(f"warning: {reason}")
    return None
