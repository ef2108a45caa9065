"""What a guardian can do for a replica group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from launcher.common.exit_causes import RESTART_SECONDS, Cause
from launcher.slurm import Job


class ActionKind(NamedTuple):
    log_text: str
    """How it is logged."""
    retry_seconds: float
    """Seconds before it is done again for the same start of the group, if nothing has come of it."""


ACTIONS = {
    "start_now": ActionKind("starts now", 3.0),
    "release": ActionKind("is released", 15.0),
    "renew": ActionKind("gets a new task", 300.0),
    "probe": ActionKind("is unreachable", 20.0),
    "replace": ActionKind("gets a replacement task", 60.0),
    "cancel": ActionKind("has a redundant task, which is cancelled", 5.0),
    "requeue": ActionKind("is requeued", 15.0),
    "move": ActionKind("is moved", 60.0),
    "restart": ActionKind("is restarted", RESTART_SECONDS),
}


class GuardianAction(NamedTuple):
    kind: str
    """One of `ACTIONS`."""
    replica: int
    why: str
    exclude: Sequence[str] = ()
    cause: Cause | None = None
    """Why the group is lost by it, if that is known."""
    tasks: Sequence[Job] = ()
    """The tasks to cancel."""
