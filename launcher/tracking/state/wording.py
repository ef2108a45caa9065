"""The phrases of the screen and the notices that depend on the kind of run."""

from __future__ import annotations

from dataclasses import dataclass

from launcher.run.run_kind import RunKind


@dataclass(frozen=True, slots=True, kw_only=True)
class Wording:
    """The phrases for one kind of run. The defaults suit the built-in trainer, and an empty phrase is not shown."""

    title: str = "{run}  "
    """The text before the verdict."""
    group_name: str = "replica {replica}"
    waiting_for_groups: str = "waiting for the other replica groups; starts without them after `start_wait`"
    no_checkpoint: str = "checkpoint: none yet"
    recovered: str = "commits again"
    finished: str = "has trained to the last step"
    log_age: str = ""
    """The note above the status of an unfinished run that may have died since the latest event."""


#: A user's code may save in a way that the kit does not detect.
_NO_CHECKPOINT_DETECTED = "checkpoint: none detected"

WORDING_BY_KIND = {
    RunKind.BUILTIN_TRAINER: Wording(),
    RunKind.SCRIPT: Wording(no_checkpoint=_NO_CHECKPOINT_DETECTED),
    RunKind.TORCHFT_COMMAND: Wording(no_checkpoint=_NO_CHECKPOINT_DETECTED),
    RunKind.PLAIN_COMMAND: Wording(
        group_name="the command",
        no_checkpoint=_NO_CHECKPOINT_DETECTED,
        recovered="trains again",
        finished="has finished",
    ),
}
STANDALONE_WORDING = Wording(
    title="",
    waiting_for_groups="waiting for the other replica groups",
    no_checkpoint="",
    log_age="This is the status at the logs' latest event, {age} ago. To detect a job that has stopped, omit --once.",
)
