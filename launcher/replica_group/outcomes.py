"""The results that the launcher's loop receives from its parts."""

from __future__ import annotations

import os
from collections.abc import Sequence
from dataclasses import dataclass

from launcher.common.protocol.exit_causes import Cause
from launcher.node.exit_diagnosis import Failure
from launcher.replica_group.restart_policy import Decision, FailureRecord

#: Exit code of a task that should restart on another node.
REQUEUE_EXIT_CODE = os.EX_TEMPFAIL
#: Exit code of a task whose group has failed permanently.
GAVE_UP_EXIT_CODE = 1


@dataclass(frozen=True, slots=True)
class TaskExit:
    """The launcher runs no further attempt, and its task exits with ``code``."""

    code: int


@dataclass(frozen=True, slots=True)
class Restart:
    """The launcher runs another attempt in the same task."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Outcome:
    """How the ranks of an attempt exited."""

    failure: Failure | None
    has_finished: bool
    """Whether the training is complete. A script can still fail after that, for example by hanging at exit."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Recovery:
    """A failure, and the plan to recover from it."""

    failure: Failure
    record: FailureRecord
    history: Sequence[FailureRecord]
    """The group's earlier failures, oldest first."""
    decision: Decision
    nodes: tuple[str, ...]
    """The nodes for a restart in place."""


def is_clean_exit(failure: Failure | None) -> bool:
    return failure is None or failure.ending.cause is Cause.KILL_REQUEST
