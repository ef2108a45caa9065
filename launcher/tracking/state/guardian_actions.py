"""The actions that the guardian can take for a replica group."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from launcher.common.protocol.exit_causes import RESTART_SECONDS, Cause
from launcher.slurm.slurm_records import Job


class ActionKind(NamedTuple):
    """The notice text and retry delay of one kind of guardian action."""

    log_text: str
    """The text that follows the group's name in the notice, or empty if the action has no notice."""
    retry_seconds: float
    """Delay before the action is repeated for the same attempt if it had no effect."""


ACTIONS = {
    "start_now": ActionKind("may start", 3.0),
    "postpone": ActionKind("waits for its next try", 15.0),
    "release": ActionKind("is released", 15.0),
    "renew": ActionKind("gets a new task", 60.0),
    "restore": ActionKind("", 60.0),  # Recorded as ``submit`` and ``renew``.
    "probe": ActionKind("is unreachable", 20.0),
    "submit": ActionKind("", 60.0),
    "replace": ActionKind("gets a replacement task", 0.0),
    "withdraw": ActionKind("has a redundant task, which is stopped", 15.0),
    "stop": ActionKind("", 15.0),
    "cancel": ActionKind("has a redundant task, which is cancelled", 5.0),
    "requeue": ActionKind("is requeued", 15.0),
    "move": ActionKind("is moved", 60.0),
    "save": ActionKind("saves a checkpoint", 60.0),
    "restart": ActionKind("is restarted", RESTART_SECONDS),
}


class GuardianAction(NamedTuple):
    """A recovery action (such as a restart, requeue or probe) chosen for one replica group, with its reason."""

    kind: str
    """A key of `ACTIONS`."""
    replica: int
    why: str
    exclude: Sequence[str] = ()
    cause: Cause | None = None
    """The cause to record for the resulting loss of the group, if it is known."""
    tasks: Sequence[Job] = ()
    """The Slurm tasks that the action changes, replaces or copies."""
    readmit: Sequence[str] = ()
    """The nodes that the tasks stop excluding, although the guardian did not exclude them."""
    keeps_delay: bool = False
    """Whether ``start_now`` changes only the exclusions, so that the tasks still wait for Slurm's requeue delay."""
    vacates: Sequence[str] = ()
    """The nodes that a ``move`` leaves only if the task may use as many of the ``idle_nodes`` instead."""
    idle_nodes: Sequence[str] = ()
