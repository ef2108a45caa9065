"""Collect the facts that `restart_policy.py` needs after a failure, and store and report its decision."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import partial

from launcher.common.absorbed_errors import absorb
from launcher.common.compiler import MISSING_COMPILER
from launcher.common.errors import KitError
from launcher.common.events.event_types import ExitEvent, LaunchEvent, ReadyEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.common.logs import logger, repeat_in_output_log
from launcher.common.protocol.exit_causes import UNCONFIRMED_NAN, Cause, Next
from launcher.node.exit_diagnosis import Failure
from launcher.node.task_context import TaskContext
from launcher.node.transport_crashes import SUSPECT_ERROR_PREFIXES
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.attempt_progress import highest_trained_step
from launcher.replica_group.outcomes import Recovery
from launcher.replica_group.restart_policy import (
    FATAL_CAUSES,
    SETUP_CAUSES,
    FailureRecord,
    decide,
    failures_since_progress,
    load_failures,
    save_failure,
)
from launcher.run.group_count import read_group_count
from launcher.run.setup_advice import suggest_fallback
from launcher.slurm.spare_nodes import can_run_without

#: How long the built-in trainer retries a failing step on the same nodes, if no others exist. A node may recover, but
#: every try may repeat hours of steps.
NODE_RECOVERY_SECONDS = 3600.0

BuildRecord = Callable[[Attempt, Failure, int], FailureRecord]
"""`Attempt.failure_record`, or a function with the same arguments that has further evidence of progress."""


def apply_restart_policy(
    attempt: Attempt, failure: Failure, build_record: BuildRecord, *, can_requeue: bool
) -> Recovery:
    """Choose the next action after a failure, and store the failure."""
    context = attempt.context
    settings = context.settings
    lease_dir = context.run.lease_dir(context.replica)
    history = load_failures(lease_dir)
    highest_step_before = max((earlier.highest_trained_step for earlier in history), default=0)
    record = build_record(attempt, failure, highest_step_before)

    # Skip reading the other groups' events for the first few failures, unless the cause would affect every attempt.
    is_early_failure = len(history) < settings.restarts and record.cause not in SETUP_CAUSES
    if is_early_failure or record.highest_trained_step > 0:
        run_has_trained = True
    else:
        run_has_trained = has_any_group_passed(context, step=0) or _is_other_group_ready(context)

    lacks_compiler = failure.ending.error == MISSING_COMPILER
    may_work_elsewhere = lacks_compiler and can_requeue and not _has_environment_failed_everywhere(context)

    decide_next = partial(
        decide,
        history,
        record,
        max_restarts=settings.restarts,
        max_requeues=settings.requeues,
        run_has_trained=run_has_trained,
        has_other_nodes=can_requeue,
        may_work_elsewhere=may_work_elsewhere,
    )
    decision = decide_next()
    if decision.next is Next.NEVER and can_requeue and _may_be_node_fault(context, failure, record):
        requeue = decide_next(may_blame_node=True)
        # These checks come last, because they read every group's events and query Slurm.
        if requeue.next is not Next.NEVER and _is_worth_a_requeue(context, history, record):
            decision = requeue
    save_failure(lease_dir, attempt.number, replace(record, next=decision.next))
    return Recovery(failure=failure, record=record, history=history, decision=decision, nodes=context.nodes)


def _may_be_node_fault(context: TaskContext, failure: Failure, record: FailureRecord) -> bool:
    """Return True if a failure that would end the group may come from one of its nodes."""
    ending = failure.ending
    if ending.cause in FATAL_CAUSES:  # Without a checkpoint, the retry would repeat the whole run.
        return ending.error == UNCONFIRMED_NAN and context.manifest.saves
    if record.highest_trained_step > 0:
        return True
    # Most errors before the first step are mistakes in the code or the settings, which the user is waiting to see.
    if ending.cause is Cause.CRASH:
        return failure.killed or ending.error.startswith(SUSPECT_ERROR_PREFIXES)
    return ending.cause is Cause.HANG


def _current_groups(context: TaskContext) -> range:
    return range(read_group_count(context.run, context.manifest.group_size))


def _is_worth_a_requeue(context: TaskContext, history: Sequence[FailureRecord], record: FailureRecord) -> bool:
    """Return True if no other group has failed at the same step, and other nodes or a later try may succeed."""
    for group in set(_current_groups(context)) - {context.replica}:
        for event in read_recent_events(context.run.events(group)):
            if isinstance(event, ExitEvent) and (event.step, event.cause) == (record.step, record.cause.name):
                return False
    has_trained = record.highest_trained_step > 0 and not context.manifest.kind.is_user_code
    is_recent = record.t - failures_since_progress(history, record)[-1].t < NODE_RECOVERY_SECONDS
    if has_trained and is_recent and record.cause not in FATAL_CAUSES:
        return True
    with absorb("check for other suitable nodes", KitError):
        return can_run_without(context.slurm, context.task_id, record.suspects, num_nodes=len(context.nodes))
    return True


def report_recovery(attempt: Attempt, recovery: Recovery) -> None:
    failure = recovery.failure
    decision = recovery.decision
    gives_up = decision.next is Next.NEVER
    attempt.record_event(
        ExitEvent(
            code=1,
            reason=failure.reason,
            **failure.ending.as_fields(),
            may_pass=not gives_up,
            step=recovery.record.step,
            next=decision.next.value,
            why=decision.why,
            pause=round(decision.pause, 3),
            needs_nodes=decision.nodes,
            node=failure.node,
            output=failure.output,
        )
    )
    output = f"; full output: {failure.output}" if failure.output else ""
    logger.warning(f"{attempt.name} failed: {failure.reason}{output}")
    logger.warning(f"{attempt.name} is {decision.next.value} ({decision.why})")
    if gives_up:
        repeat_in_output_log(f"error: {attempt.name} failed, and is not restarted: {failure.reason}")

    has_trained = recovery.record.highest_trained_step or has_any_group_passed(attempt.context, step=0)
    if gives_up and not has_trained:
        simpler_setup = suggest_fallback(attempt.context.manifest, recovery.record.cause)
        if simpler_setup:
            logger.warning(simpler_setup)


def has_any_group_passed(context: TaskContext, step: int) -> bool:
    """Return True if a group has trained more than ``step`` steps.

    Only the recent events of the run's original groups count.
    """
    groups = range(context.manifest.group_size)
    return any(highest_trained_step(read_recent_events(context.run.events(group))) > step for group in groups)


def _has_environment_failed_everywhere(context: TaskContext) -> bool:
    """Return True if this environment error is not the run's first, and every group that has started has had one.

    A group on a node with a compiler needs minutes to become ready, so the absence of ready groups proves nothing.
    """
    started, failed = set(), set()
    for group in {*_current_groups(context), context.replica}:
        events = read_recent_events(context.run.events(group))
        if any(isinstance(event, LaunchEvent) for event in events):
            started.add(group)
        if any(isinstance(event, ExitEvent) and event.cause == Cause.ENVIRONMENT.name for event in events):
            failed.add(group)
    return bool(failed) and started <= {*failed, context.replica}


def _is_other_group_ready(context: TaskContext) -> bool:
    """Return True if another of the run's groups is waiting to train.

    That suggests that the code works.
    """
    for group in _current_groups(context):
        if group == context.replica:
            continue
        events = read_recent_events(context.run.events(group))
        milestones = [type(event) for event in events if isinstance(event, ReadyEvent | ExitEvent)]
        is_ready = milestones[-1:] == [ReadyEvent]
        # If that group has also failed, the error may affect all groups.
        failures = load_failures(context.run.lease_dir(group))
        has_failed = any(failure.cause is not Cause.UNFIT_NODE for failure in failures)
        if is_ready and not has_failed:
            return True
    return False
