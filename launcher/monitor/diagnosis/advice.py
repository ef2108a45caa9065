"""The advice that depends on the kind of run, because not every command of the kit applies to every run.

The rules in `rules/` detect a problem, and take the remedy from the `Advice` that they receive.
"""

from __future__ import annotations

from launcher.common.errors import LAUNCHER
from launcher.monitor.diagnosis import rollback
from launcher.run.loss_trend import LossSpike
from launcher.run.run_kind import RunKind
from launcher.tracking.state.group_state import GroupStatus
from launcher.tracking.state.requeues import should_requeue_task
from launcher.tracking.state.snapshot import Snapshot


def select_advice(snapshot: Snapshot) -> Advice:
    if snapshot.state.from_standalone_logs:
        return StandaloneAdvice(snapshot)
    match snapshot.state.manifest.kind:
        case RunKind.BUILTIN_TRAINER:
            return TrainerAdvice(snapshot)
        case RunKind.SCRIPT | RunKind.TORCHFT_COMMAND:
            return Advice(snapshot)
        case RunKind.PLAIN_COMMAND:
            return PlainCommandAdvice(snapshot)


class Advice:
    """Advice for any run that the kit supervises. It assumes nothing about the run's checkpoints or data."""

    def __init__(self, snapshot: Snapshot) -> None:
        self.snapshot = snapshot

    def for_resubmission(self) -> str:
        """Explain how to continue a run that no longer has any tasks."""
        return "submit your command again"

    def for_early_exit(self, *, has_known_error: bool) -> str:
        """Explain how to continue after all tasks exited. A known error comes with its own advice."""
        return "" if has_known_error else f"To continue, {self.for_resubmission()}"

    def for_repeated_failures(self) -> str:
        fix = f"Fix the error and {self.for_resubmission()}"
        if self.snapshot.has_ended:
            return fix
        return f"Stop the restarts with `{LAUNCHER} cancel {self.snapshot.run}`. {fix}"

    def for_hung_group(self) -> str:
        snapshot = self.snapshot
        if not snapshot.slurm.has_guardian:
            return f"{_describe_missing_guardian(snapshot)}, so start one with `{_guardian_command(snapshot)}`"
        if snapshot.has_unreadable_logs:
            return "the guardian will restart it as soon as all logs can be read"
        return "the guardian will restart it"

    def for_lost_group(self, group: GroupStatus) -> str | None:
        """Explain why a lost group requires a user, or return None."""
        snapshot = self.snapshot
        attempt = group.latest_attempt
        if snapshot.slurm.has_guardian or attempt.restarts_in_place:
            return None

        requested_requeue = group.requeue_requested_at >= attempt.launched_at > 0
        is_queued = any(job.state in ("PENDING", "COMPLETING") for job in snapshot.tasks_of(group))
        if requested_requeue or is_queued:
            return None
        return f"{group.name} is lost and {_describe_missing_guardian(snapshot)}: run `{_guardian_command(snapshot)}`"

    def for_unexplained_stall(self) -> str:
        if self.snapshot.slurm.lighthouse_error:
            return f"check `{self.snapshot.reference.lighthouse_status_command}`"
        return f"run `{LAUNCHER} stacks {self.snapshot.run}` to see what each rank is doing"

    def for_bad_weights(self) -> str:
        return f"run `{LAUNCHER} cancel {self.snapshot.run}` and resume from an earlier checkpoint"

    def for_loss_spike(self, spike: LossSpike, problem: str) -> str:
        """Append the advice to ``problem``, which describes the spike."""
        remedy = "resume from an earlier checkpoint with a lower learning rate or different data"
        return f"{problem}. If it does not recover, {remedy}"


class TrainerAdvice(Advice):
    """Advice for the built-in trainer, for which the kit can resume a checkpoint, and show or skip a step's data."""

    def for_resubmission(self) -> str:
        if not rollback.latest_checkpoint_step(self.snapshot):
            return "submit the run again: it has no checkpoint"
        return f"resume from the latest checkpoint: `{self.snapshot.resume_command()}`"

    def for_repeated_failures(self) -> str:
        text = super().for_repeated_failures()
        state = self.snapshot.state
        saved_step = rollback.latest_checkpoint_step(self.snapshot)
        can_skip_steps = state.manifest.sync_every == 1 and 0 < saved_step <= state.step
        if can_skip_steps:
            text += f". If that step's data is the cause, add `--skip-steps {state.step + 1 - saved_step}`"
        return text

    def for_loss_spike(self, spike: LossSpike, problem: str) -> str:
        command = f"{LAUNCHER} text {self.snapshot.run} --step {spike.step}"
        remedy = rollback.describe_rollback(self.snapshot, spike)
        return f"{problem} (`{command}` shows its data). If it does not recover, {remedy}"


class PlainCommandAdvice(Advice):
    """Advice for a command without torchft, which may run without a guardian."""

    def for_early_exit(self, *, has_known_error: bool) -> str:
        snapshot = self.snapshot
        for job in snapshot.slurm.jobs:
            if should_requeue_task(snapshot.state, job) and not job.is_launcher_run:
                return f"No guardian has requeued its task: start one with `{_guardian_command(snapshot)}`"
        return super().for_early_exit(has_known_error=has_known_error)


class StandaloneAdvice(Advice):
    """Advice for the logs of a torchft job that the kit did not start, and that its commands cannot control."""

    def for_repeated_failures(self) -> str:
        return f"Fix the error and {self.for_resubmission()}"

    def for_hung_group(self) -> str:
        return "restart it"

    def for_lost_group(self, group: GroupStatus) -> str:
        return f"{group.name} is lost, and these logs show no restart"

    def for_unexplained_stall(self) -> str:
        return "the job has stopped or hangs, so check the lighthouse and the end of the groups' logs"

    def for_bad_weights(self) -> str:
        return "stop the job and resume from an earlier checkpoint"


def _describe_missing_guardian(snapshot: Snapshot) -> str:
    is_certain = snapshot.slurm.has_guardian is False
    return "no guardian is running" if is_certain else "no guardian was detected"


def _guardian_command(snapshot: Snapshot) -> str:
    return f"{LAUNCHER} monitor --act {snapshot.run}"
