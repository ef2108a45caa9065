"""Detect that the command of `launcher run` was stopped on purpose, so that it is not restarted.

A time limit, a preemption, a notice signal or `timeout` can stop the command without any signal to the launcher. The
job script then decides what happens next, as it would without the kit.
"""

from __future__ import annotations

import re
import signal
import time

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.events.event_types import ExitEvent, LeaveEvent
from launcher.common.protocol.exit_causes import TIME_IS_UP, Cause, Next
from launcher.extras.own_command.attempt_results import handled_stop_signal
from launcher.extras.own_command.foreground import SIGNAL_EXIT_WINDOW_SECONDS, ForegroundWorkload
from launcher.extras.own_command.parsing.command_parser import read_command_script
from launcher.extras.own_command.requeue_steps import RequeueSteps
from launcher.extras.own_command.workloads import commit_saves
from launcher.node.exit_diagnosis import Failure
from launcher.node.task_context import TaskContext
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.job_requeue import JobRequeue
from launcher.replica_group.launcher_loop import exit_if_signaled
from launcher.replica_group.leave_decision import Stop
from launcher.replica_group.outcomes import REQUEUE_EXIT_CODE, TaskExit

#: Signals by which Slurm or a job script announces the time limit.
NOTICE_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
#: Slurm may send the signal of ``--signal`` this much earlier than requested.
EARLY_NOTICE_SECONDS = 60
#: Slurm's default for N in ``--signal=TERM@N``.
DEFAULT_NOTICE_SECONDS = 60
#: Matches a job script's request for SIGTERM before its time limit, and captures N.
SIGTERM_DIRECTIVE = re.compile(r"(?m)^#SBATCH.*--signal[= ](?:R:)?(?:(?:SIG)?TERM|15)(?:@(\d+))?")
#: Matches the `timeout` program in a command or script.
TIMEOUT_COMMAND = re.compile(r"(?<![\w-])timeout\s")
#: Exit code of `timeout` when the time has expired.
TIMEOUT_EXIT_CODE = 124
PREEMPTED = "Slurm is preempting the job"


class StopDetector:
    """Distinguishes a planned stop of the command from a failure or a finish."""

    def __init__(self, job: JobRequeue, steps: RequeueSteps, workload: ForegroundWorkload) -> None:
        self._job = job
        self._steps = steps
        self._workload = workload

    def exit_if_stopped(self, attempt: Attempt, failure: Failure | None) -> TaskExit | None:
        """End the launcher's loop if the command or the launcher was stopped from outside."""
        requests = attempt.leave_requests
        # A command that exits with 0 after SIGTERM may have saved for a preemption instead of finishing.
        has_exited_normally = not failure and _handled_signal(attempt) is not signal.SIGTERM
        if has_exited_normally:
            return exit_if_signaled(attempt, failure)
        if requests.stop_signal in NOTICE_SIGNALS:
            return self._stop_as_planned(attempt, f"it received {requests.stop_signal.name}")

        was_stopped_by_launcher = requests.stop_signal or requests.run_is_cancelled or attempt.leave_reason
        is_node_unhealthy = failure is not None and failure.ending.cause is Cause.UNFIT_NODE
        if was_stopped_by_launcher or is_node_unhealthy:
            return exit_if_signaled(attempt, failure)

        status = self._job.status()
        if status and not status.is_running:  # Slurm is ending the job, and may have signaled only its steps.
            requests.add(Stop(signal.SIGTERM))
            return exit_if_signaled(attempt, failure)
        if status and status.is_preempted:
            return self._stop_as_planned(attempt, PREEMPTED)
        if reason := _guess_stop_reason(attempt, failure, self._workload.exit_code(attempt)):
            return self._stop_as_planned(attempt, reason)
        return None

    def _stop_as_planned(self, attempt: Attempt, reason: str) -> TaskExit:
        """Record a stop that counts as no failure. The job script still receives the command's exit code."""
        exit_code = self._workload.exit_code(attempt)
        if exit_code == 0:
            commit_saves(attempt)
        self._workload.clean_up(attempt, has_finished=False)
        attempt.record_event(LeaveEvent())

        message = f"stopped with exit code {exit_code} and is not restarted, because {reason}"
        if reason == PREEMPTED and self._steps.requeue_after_script():
            message += "; the job is requeued when its script exits"
            event = ExitEvent(code=REQUEUE_EXIT_CODE, reason=message, next=Next.ELSEWHERE.value)
            attempt.record_exit(event, Cause.PREEMPTED)
        else:  # With another code than 0, a guardian would requeue the job.
            attempt.record_exit(ExitEvent(code=0, reason=message))
        return TaskExit(0)


def _handled_signal(attempt: Attempt) -> signal.Signals | None:
    """Return the stop signal that the command handled shortly before it exited."""
    handled = handled_stop_signal(attempt)
    if handled and time.time() - handled.t < SIGNAL_EXIT_WINDOW_SECONDS:
        return handled.number
    return None


def _guess_stop_reason(attempt: Attempt, failure: Failure | None, exit_code: int) -> str:
    """Return the reason if the exit looks like a planned stop, or else an empty string."""
    context = attempt.context
    handled_signal = _handled_signal(attempt)
    if context.task_id and handled_signal is signal.SIGTERM:
        with absorb("check for the time limit", KitError):  # The other signs remain.
            if _is_time_limit_notice_due(context):
                return TIME_IS_UP
    if handled_signal in NOTICE_SIGNALS:
        return f"it received {handled_signal.name}"
    fatal_signal = exit_code - 128
    if fatal_signal in NOTICE_SIGNALS:
        return f"it received {signal.Signals(fatal_signal).name}"

    # If a script continues after `timeout`, the only sign is the SIGTERM that the ranks received.
    was_terminated = failure is None or failure.ending.cause is Cause.KILL_REQUEST
    has_expired = exit_code == TIMEOUT_EXIT_CODE or (exit_code == 0 and was_terminated)
    words = [context.manifest.script, *context.manifest.script_args]
    uses_timeout = any(map(TIMEOUT_COMMAND.search, [" ".join(words), read_command_script(words)]))
    return "its `timeout` expired" if has_expired and uses_timeout else ""


def _is_time_limit_notice_due(context: TaskContext) -> bool:
    """Return True if the signal of the job script's ``#SBATCH --signal=TERM@N`` is due."""
    directive = SIGTERM_DIRECTIVE.search(context.slurm.batch_script(context.task_id))
    if not directive:
        return False
    end = context.slurm.end_time(context.task_id)
    if not end:
        return False
    notice_seconds = int(directive[1] or DEFAULT_NOTICE_SECONDS)
    return end - time.time() < notice_seconds + EARLY_NOTICE_SECONDS
