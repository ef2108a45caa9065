"""What torchft tells of its quorums, commits and errors, as events. It logs them with fields, and without a text."""

from __future__ import annotations

import logging
from collections.abc import Callable
from functools import partial
from typing import Any

from launcher.train.torchtitan_program import find_running_trainer

#: Loggers to which torchft writes them, and the events that they become.
LOGGERS = {"torchft_errors": "error", "torchft_quorums": "quorum", "torchft_commits": "commit"}
#: Fields that count.
FIELDS = ("quorum_id", "step", "commit_result", "error", "uuid")


class StepOffset:
    """Converts torchft's step to the step of torchtitan's own trainer, if that trainer is running.

    Works around: torchtitan 0.2.2 and 0.4 do not save torchft's step, which restarts at 0 after a resume. They also
    count steps that torchft rejected.
    """

    def __init__(self) -> None:
        self._offset = 0

    def apply(self, kind: str, fields: dict[str, Any]) -> dict[str, Any]:
        """Return the event's fields with the corrected ``step``, and with ``step_offset`` if that differs."""
        if "step" not in fields:
            return fields
        # Only a commit gives a reliable offset: before it, the group may still have to heal.
        if kind == "commit" and (trainer := find_running_trainer()):
            self._offset = trainer.completed_commits - fields["step"]
        return (
            {**fields, "step": fields["step"] + self._offset, "step_offset": self._offset} if self._offset else fields
        )


def forward_to_events(write: Callable[..., None], *, is_first_rank: bool) -> None:
    """Have them told from now on."""
    offset = StepOffset()
    for name, kind in LOGGERS.items():
        logger = logging.getLogger(name)
        logger.addFilter(partial(_emit_event, write, kind, is_first_rank, offset))
        logger.setLevel(logging.INFO)  # a script may have left that of all loggers at WARNING


def _emit_event(
    write: Callable[..., None], kind: str, is_first_rank: bool, offset: StepOffset, record: logging.LogRecord
) -> bool:
    """Tell of one. It does not go to the text log, where it would be an empty line."""
    fields: dict[str, Any] = {name: getattr(record, name) for name in FIELDS if hasattr(record, name)}
    if "commit_result" in fields:
        fields["committed"] = bool(fields.pop("commit_result"))
    if kind == "error" or is_first_rank:  # all ranks of a group have the same quorums and commits
        write(kind, **offset.apply(kind, fields))
    return False
