"""Write the hooks' messages and errors to the script's log. A hook's error must never propagate to the script."""

from __future__ import annotations

import contextlib
import os
import sys
from collections.abc import Iterator

from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.extras.hooks.hook_config import HookConfig
from launcher.train.runtime import error_file


def log(text: str) -> None:
    print(f"launcher: {text}", file=sys.stderr, flush=True)


@contextlib.contextmanager
def errors_logged(task: str) -> Iterator[None]:
    """Log and suppress any exception from a hook, so that the script continues.

    Args:
        task: A verb phrase that completes the message "cannot …".
    """
    try:
        yield
    except Exception as error:
        log(f"cannot {task}: {error!r}")


def abort_rank(problem: str, cause: Cause, env: HookConfig) -> None:
    """Report ``problem``, and exit without running any cleanup.

    An exception could be caught, or stop only one thread.
    """
    error = RankExit(problem, cause)
    print(f"error: {error}", file=sys.stderr, flush=True)
    error_file.write_error_file(error, env)
    os._exit(1)
