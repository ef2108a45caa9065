"""Determine how an attempt of a user's script or command ended, and how far it got."""

from __future__ import annotations

import time
from dataclasses import replace

from launcher.common.events.event_types import (
    CommitEvent,
    LeaveEvent,
    QuorumEvent,
    StartEvent,
)
from launcher.extras.own_command.parsing.command_parser import read_command_script
from launcher.extras.own_command.processes import masked_crash
from launcher.extras.own_command.processes.stop_signals import StopSignal, latest_stop_signal
from launcher.extras.own_command.saves import saved_checkpoints
from launcher.node.exit_diagnosis import Failure
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.attempt_progress import all_ranks_finished
from launcher.replica_group.restart_policy import FailureRecord

#: Run time that counts as one step for a script that reports no steps. Such a script has made progress if it ran longer
#: than ever before, or for `ASSUMED_PROGRESS_SECONDS`, by which time it is assumed to have saved.
ASSUMED_STEP_SECONDS = 600.0
ASSUMED_PROGRESS_SECONDS = 6 * 3600.0


def has_finished(attempt: Attempt, failure: Failure | None) -> bool:
    """Return True if the script ran to its end without a stop request, even if it then hung or crashed."""
    if attempt.leave_reason:  # A script that saves and exits on request only appears to have finished.
        return False
    events = attempt.events()
    if failure:
        return failure.is_sudden and all_ranks_finished(events)  # An OOM kill normally does not count as sudden.
    return not any(isinstance(event, LeaveEvent) for event in events)


def find_masked_crash(attempt: Attempt) -> Failure | None:
    """Return a Python crash that the command's shell script hid by exiting with 0."""
    context = attempt.context
    if not context.settings.command or attempt.leave_reason:
        return None
    script = read_command_script([context.manifest.script, *context.manifest.script_args])
    if not script:
        return None
    has_ranks = any(isinstance(event, StartEvent) for event in attempt.events())
    folder = attempt.run.rank_log_dir(context.replica, attempt.number)
    return masked_crash.find_masked_crash(folder, script, has_ranks=has_ranks)


def handled_stop_signal(attempt: Attempt) -> StopSignal | None:
    """Return the latest signal that announced a planned stop on any node."""
    return latest_stop_signal(attempt.run.rank_log_dir(attempt.context.replica, attempt.number))


# -- Records for the restart policy ----------------------------------------------------------------


def script_record(attempt: Attempt, failure: Failure, highest_step_before: int) -> FailureRecord:
    """Build the failure record, using the run time if the script reported no steps."""
    record = attempt.failure_record(failure, highest_step_before)
    # A quorum event is recorded only on a change, possibly millions of events ago. Commits are recorded every step.
    if any(isinstance(event, QuorumEvent | CommitEvent) for event in attempt.events()):
        return record
    seconds = time.monotonic() - attempt.started_at
    step = int(seconds // ASSUMED_STEP_SECONDS)
    if seconds >= ASSUMED_PROGRESS_SECONDS:
        return replace(record, step=step, highest_trained_step=highest_step_before + 1)
    return replace(record, step=step, highest_trained_step=max(highest_step_before, step))


def command_record(attempt: Attempt, failure: Failure, highest_step_before: int) -> FailureRecord:
    """Build the failure record, noting if the attempt may have failed because its node count changed."""
    record = script_record(attempt, failure, highest_step_before)
    if any(isinstance(event, CommitEvent) and event.committed for event in attempt.events()):
        return record
    # Loading the latest checkpoint may require the node count that saved it.
    nodes_at_save = saved_checkpoints.latest_save(attempt.run, attempt.context.replica, attempt.number).nodes
    if nodes_at_save == len(attempt.context.nodes):
        return record
    return replace(record, checkpoint_nodes=nodes_at_save)


def plain_command_record(attempt: Attempt, failure: Failure, highest_step_before: int) -> FailureRecord:
    """Build the failure record, including the error if it looks like a bug in the script.

    That is valid only without torchft, because another replica group could have caused the error.
    """
    script_error = failure.ending.error if failure.ending.is_mistake else ""
    return replace(command_record(attempt, failure, highest_step_before), error_signature=script_error)
