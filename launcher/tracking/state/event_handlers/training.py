"""Handle the events that a replica group reports while training, other than commits."""

from __future__ import annotations

import math

from launcher.common.events.event_types import (
    BatchEvent,
    BusyEvent,
    CheckpointEvent,
    DamagedEvent,
    ErrorEvent,
    GatheredEvent,
    GpuEvent,
    HealEvent,
    HealingEvent,
    IncompleteEvent,
    LoadedEvent,
    MetricsEvent,
    NotResumedEvent,
    ProgressEvent,
    ValidationEvent,
    WeightsEvent,
    XidEvent,
)
from launcher.common.hardware.xids import XidAdvice, xid_advice
from launcher.common.protocol.hang_timeouts import HANG_TIMEOUT_SECONDS
from launcher.data.batch_schedule import BatchSchedule, parse_entries
from launcher.tracking.state.checkpoint_state import SavedCheckpoint
from launcher.tracking.state.event_handlers.commits import close_recovered_incidents
from launcher.tracking.state.grace_periods import LOCAL_STEP_GRACE_SECONDS, set_group_grace, set_rank_grace
from launcher.tracking.state.group_state import GroupState, GroupStatus
from launcher.tracking.state.incidents import Incident, Rollback
from launcher.tracking.state.reports import AttemptReport
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.slowdowns import StepTimeSample

#: Grace period for a busy group that does not report an expected duration.
DEFAULT_BUSY_GRACE_SECONDS = 1800.0
#: How long a GPU must run unthrottled before its throttle reasons are cleared.
THROTTLE_EXPIRY_SECONDS = 600.0


# -- Activities that delay other groups ------------------------------------------------------


def on_heal(state: RunState, group: GroupStatus, event: HealEvent) -> str | None:
    """Record and report a completed heal."""
    step = event.step
    source = event.source
    if event.rank != 0 or step == 0:
        return None
    group.latest_attempt.healed_step = step
    if incident := state.unresolved_incident(group.replica):
        incident.healed_from = source
    _update_rollbacks(state, group, state.groups.get(source))
    return f"{group.name} healed from replica {source} at step {step}"


def _update_rollbacks(state: RunState, receiver: GroupStatus, source: GroupStatus | None) -> None:
    """Undo a rollback if ``source`` has returned with the lost weights."""
    for incident in state.incidents:
        rollback = incident.rollback
        if rollback is None or not rollback.holders:
            continue
        if source is not None and (source.replica, source.attempt) in rollback.holders:
            _undo_rollback(state, incident, rollback, receiver.step)
        else:
            incident.rollback = rollback._replace(holders=rollback.holders - {(receiver.replica, receiver.attempt)})


def _undo_rollback(state: RunState, incident: Incident, rollback: Rollback, reached_step: int) -> None:
    """Count only the steps that were repeated before the latest weights returned."""
    not_repeated = max(0, rollback.step + rollback.repeated_steps - max(reached_step, rollback.step))
    state.steps_repeated -= not_repeated
    incident.steps_lost -= not_repeated
    incident.rollback = rollback._replace(holders=frozenset(), is_undone=True)


def on_heal_progress(state: RunState, group: GroupStatus, event: HealingEvent) -> str | None:
    part = _optional_float(event.part)
    return None if part is None else f"all groups are waiting for {group.name} to heal, which is {part:.0%} complete"


def on_gathered(state: RunState, group: GroupStatus, event: GatheredEvent) -> None:
    """End the grace period of a group that waited for its peers."""
    set_group_grace(group.latest_attempt, event.t)
    if group.state is GroupState.WAITING:
        group.set_state(GroupState.TRAINING, event.t)

    for incident in state.recent_incidents:
        is_rejoining = incident.rejoined_at is not None and incident.recovered_at is None
        if is_rejoining and incident.replica not in (None, group.replica):
            incident.others_waited_s = max(incident.others_waited_s, event.seconds)


def on_busy(state: RunState, group: GroupStatus, event: BusyEvent) -> None:
    """Record the start or end of a rank's pause, which suspends hang detection."""
    attempt = group.latest_attempt
    has_pause_ended = not event.what
    if has_pause_ended:
        seconds = 0.0
    elif event.seconds is None:
        seconds = DEFAULT_BUSY_GRACE_SECONDS
    else:
        seconds = event.seconds
    set_rank_grace(attempt, event.rank, event.what, event.t + seconds)
    if event.rank != 0:
        return

    has_saved = attempt.has_trained and attempt.activity == "checkpoint" and has_pause_ended
    if has_saved:
        if state.manifest.kind.is_user_code:  # It writes no ``checkpoint`` events.
            state.checkpoints.latest = SavedCheckpoint(group.step, event.t)
        attempt.saves.append((attempt.activity_since, event.t - attempt.activity_since))

    attempt.activity = str(event.what or "")
    attempt.activity_since = event.t


def on_exchange_error(state: RunState, group: GroupStatus, event: ErrorEvent) -> None:
    if event.error != "process_group_abort":  # An abort is only a consequence of another error.
        group.latest_attempt.problem = f"{group.name} on {event.host or group.host}: {event.error}"
        group.latest_attempt.has_unreachable_peer = bool(event.unreached)


def on_local_step(state: RunState, group: GroupStatus, event: ProgressEvent) -> None:
    """Record a local step, as in DiLoCo, and postpone the hang timeout.

    An event without a step means that the group has started waiting for the others.
    """
    grace_seconds = LOCAL_STEP_GRACE_SECONDS if group.step_durations else HANG_TIMEOUT_SECONDS
    set_group_grace(group.latest_attempt, event.t + grace_seconds)

    step = event.titan_step
    if step is None:
        return
    if group.latest_attempt.latest_local_step is not None:
        previous_time, previous_step = group.latest_attempt.latest_local_step
        if step > previous_step:
            group.step_durations.append((event.t - previous_time) / (step - previous_step))
    group.latest_attempt.latest_local_step = event.t, step


# -- Metrics and resuming --------------------------------------------------------------------


def on_metrics(state: RunState, group: GroupStatus, event: MetricsEvent) -> str | None:
    """Record the group's training loss, MFU and compute time.

    For a program without torch, a loss is the only sign of training, so it also closes the group's incident.
    """
    progress = state.progress
    quorum_id = group.latest_attempt.quorum_id
    loss = _optional_float(event.loss)
    busy_seconds = _optional_float(event.busy_seconds)
    group.latest_attempt.loss = loss
    group.latest_attempt.mfu = _optional_float(event.mfu)
    if event.awaits_callbacks:
        progress.awaiting_callbacks.add(group.replica)
    else:
        progress.awaiting_callbacks.discard(group.replica)

    if loss is not None and event.step is not None and progress.logged_steps.try_add(event, quorum_id):
        progress.record_loss(int(event.step), loss)
    if busy_seconds is not None:
        group.latest_attempt.busy_seconds.append(busy_seconds)
    if loss is None or not event.pid:
        return None
    group.latest_attempt.has_trained = True  # Without torch, no other event shows this.
    group.set_state(GroupState.TRAINING, event.t)
    return close_recovered_incidents(state, group, event.t)


def _optional_float(value: float | None) -> float | None:
    """Convert an event field that a user's script may report as a string."""
    return None if value is None else float(value)


def on_batch_schedule(state: RunState, group: GroupStatus, event: BatchEvent) -> str | None:
    """Update the batch schedule, and report a new step size."""
    if event.t < state.batch_schedule_at:
        return None
    entries = parse_entries(event.schedule)
    step, size = entries[-1]
    full = state.manifest.micro_batches or max(size for _, size in entries)
    previous_size = state.batch_schedule.entries[-1][1] if state.batch_schedule.entries else full
    schedule = BatchSchedule(full, entries, event.dropped_shortfall).with_dropped_entries(state.batch_schedule)
    changes = set(schedule.entries).symmetric_difference(state.batch_schedule.entries)
    if changes:  # A step that is repeated with another size has other weights.
        first_changed_step, _ = min(changes)
        state.weights.clear_hashes(first_changed_step + 1)
    state.batch_schedule = schedule
    state.batch_schedule_at = event.t
    if size == previous_size:
        return None
    return f"from step {step + 1}, a step has {size} of {full} micro-batches"


def on_missed_resume(state: RunState, group: GroupStatus, event: NotResumedEvent) -> None:
    group.latest_attempt.missed_resume = int(event.step), event.checkpoint, event.kept, event.loaded


def on_incomplete_save(state: RunState, group: GroupStatus, event: IncompleteEvent) -> None:
    group.latest_attempt.incomplete_save = str(event.what), str(event.place)
    state.checkpoints.latest = None  # It is a part of the interrupted save, or that save may have overwritten it.
    state.checkpoints.was_interrupted = True


def on_validation(state: RunState, group: GroupStatus, event: ValidationEvent) -> str | None:
    name = str(event.dataset)
    step = int(event.step)
    loss = float(event.loss)
    if state.progress.validation.get(name) == (step, loss):
        return None  # Each group reports the result, and so does each of torchtitan's ranks.
    if not state.progress.logged_steps.try_add(event, group.latest_attempt.quorum_id):
        return None
    state.progress.validation[name] = step, loss
    return f"validation loss of {name} after step {step}: {loss:.4f}"


# -- Correctness -----------------------------------------------------------------------------


def on_weight_hash(state: RunState, group: GroupStatus, event: WeightsEvent) -> str | None:
    """Record a rank's weight hash and step timings, and report the first mismatch."""
    step = int(event.step)
    rank = event.rank
    if seconds := event.seconds:
        group.latest_attempt.step_times_by_rank[rank] = seconds
        sample = StepTimeSample.from_event(event.host or group.host, seconds, event.delayed, event.sends)
        state.slowdown_detector.record_timing(event.t, group.replica, rank, sample, state.active_replicas)
    is_new_mismatch = state.weights.add(group.replica, step, rank, event.hash, event.quorum_id)
    if is_new_mismatch:
        return f"WEIGHTS DIFFER between replica groups at step {step}, rank {rank}"
    return None


def on_report(state: RunState, group: GroupStatus, event: AttemptReport) -> str | None:
    return state.reports.record(event)


# -- Checkpoints -----------------------------------------------------------------------------


def on_checkpoint(state: RunState, group: GroupStatus, event: CheckpointEvent) -> None:
    """Record a saved checkpoint or a failed save."""
    step = int(event.step)
    if problem := event.problem:
        state.checkpoints.failure = step, problem
        return
    state.checkpoints.failure = None
    state.checkpoints.has_pruned_early = event.pruned_early
    state.checkpoints.steps.append(step)
    state.checkpoints.step_after_save = state.to_training_step(state.step)
    state.checkpoints.latest = SavedCheckpoint(step, event.t)
    state.checkpoints.uploads.record_save(state.manifest, step, event.t)


def on_checkpoint_loaded(state: RunState, group: GroupStatus, event: LoadedEvent) -> str | None:
    """Record that the group resumed from a checkpoint, which may undo a rollback."""
    if event.rank != 0:
        return None
    step = int(event.step)
    if state.checkpoints.latest is None or state.checkpoints.latest.step != step:
        state.checkpoints.latest = SavedCheckpoint(step, event.t, is_loaded=True)
    for incident in state.incidents:
        rollback = incident.rollback
        if rollback and not rollback.is_undone and group.latest_attempt.has_trained:
            has_loaded_lost_steps = state.goodput.latest_step < rollback.step + rollback.repeated_steps <= step
            if has_loaded_lost_steps:
                _undo_rollback(state, incident, rollback, group.step)
    if step == 0:
        return f"{group.name} loaded the initial weights"
    return f"{group.name} resumed from the checkpoint of step {step}"


def on_corrupt_state(state: RunState, group: GroupStatus, event: DamagedEvent) -> str:
    retry = ". Retrying the transfer" if event.what == "state" else ""
    return f"{group.name}: {event.problem}{retry}"


# -- GPU health ------------------------------------------------------------------------------


def on_gpu_sample(state: RunState, group: GroupStatus, event: GpuEvent) -> None:
    """Record a GPU's throttle reasons, or clear them after a delay.

    The delay prevents flapping, because a GPU near its thermal limit is throttled only in some samples.
    """
    attempt = group.latest_attempt
    gpu = event.host, event.gpu
    if reasons := event.slowed:
        attempt.throttle_reasons[gpu] = reasons
        attempt.throttled_at[gpu] = event.t
    elif event.t - attempt.throttled_at.get(gpu, -math.inf) > THROTTLE_EXPIRY_SECONDS:
        attempt.throttle_reasons.pop(gpu, None)


def on_xid(state: RunState, group: GroupStatus, event: XidEvent) -> str:
    """Record a GPU error, which also counts as a node failure if it is severe."""
    group.xids[event.host, event.gpu, event.xid] = event.t
    advice = xid_advice(event.xid)
    if advice is XidAdvice.LEAVE:
        state.nodes.vacate(event.host, event.t)
    if advice in (XidAdvice.LEAVE, XidAdvice.RESET):
        why = f"Xid {event.xid} on GPU {event.gpu}"
        state.nodes.record_failure(event.host, group, event.t, why, is_certain=True)
    where = f"GPU {event.gpu} of {event.host}"
    return f"Xid {event.xid} on {where} ({group.name})"
