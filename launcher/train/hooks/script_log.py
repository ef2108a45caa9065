"""What the hooks say in the log of the script. An error of theirs must never reach the script itself."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator, Mapping

from launcher.common.exit_causes import Cause, RankExit
from launcher.train import failure


def log(text: str) -> None:
    print(f"launcher: {text}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def errors_logged(task: str) -> Iterator[None]:
    """Let the script go on if a hook fails.

    Args:
        task: what this kit cannot do then.
    """
    try:
        yield
    except Exception as error:
        log(f"cannot {task}: {error!r}")


def abort_rank(problem: str, cause: Cause, env: Mapping[str, str]) -> None:
    """End this process at once: a script may catch an exception, or it may end a thread only."""
    error = RankExit(problem, cause)
    print(f"error: {error}", file=sys.stderr, flush=True)
    failure.write_error_file(error, env)
    os._exit(1)
