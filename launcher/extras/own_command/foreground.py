"""The parts from which `launcher run` assembles its launcher: signal forwarding and the workload."""

from __future__ import annotations

import contextlib
import math
import os
import shlex
import signal
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from types import FrameType

from launcher.common.logs import logger
from launcher.common.parent import COMMAND_SIGNALS
from launcher.common.protocol.exit_causes import CANCELLED_REASON, TIME_IS_UP
from launcher.extras.own_command.parsing import shell_words
from launcher.extras.own_command.processes.foreground_command import ForegroundCommand
from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
from launcher.extras.own_command.workloads import SAVE_REQUEST_TIMEOUT_SECONDS, PlainCommandWorkload
from launcher.node import health_check
from launcher.node.exit_diagnosis import Failure
from launcher.node.launch_spec import LaunchSpec, command_identity
from launcher.node.task_context import TaskContext
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.job_requeue import JobRequeue, retry_while_unreachable
from launcher.replica_group.leave_decision import LAST_TO_LEAVE, Departure, Stop, earliest_departure
from launcher.replica_group.leave_requests import LeaveRequests
from launcher.replica_group.restart_policy import load_failures

#: An exit within this time after a signal is attributed to that signal. The sender then decides what happens next.
SIGNAL_EXIT_WINDOW_SECONDS = 300.0
#: Largest fraction of a job's remaining time that is reserved for the final checkpoint, except in short jobs.
MAX_SAVE_FRACTION = 0.1
#: Time that even a short job reserves for leaving, because the ranks may receive SIGTERM
#: only after `SAVE_REQUEST_TIMEOUT_SECONDS`.
MIN_LEAVE_SECONDS = 2 * SAVE_REQUEST_TIMEOUT_SECONDS


class SignalForwarder(LeaveRequests):
    """Forwards signals to the command, and detects an approaching time limit with a timer instead of SIGUSR2."""

    def __init__(self, context: TaskContext, requeue: JobRequeue, *, requeue_at_limit: bool) -> None:
        super().__init__(
            LAST_TO_LEAVE,
            context.settings.notice,
            partial(context.slurm.end_time, context.task_id),
            PlainCommandWorkload.cancel_timeout,
        )
        self._requeue = requeue
        self._requeue_at_limit = requeue_at_limit
        self._is_in_job = bool(context.task_id)
        self._last_signal_at = 0.0
        """Monotonic time of the most recent signal."""
        self._command: ForegroundCommand | None = None

    def install_signal_handlers(self) -> None:
        """Forward signals to the command, and start the timer for the time limit."""
        for number in COMMAND_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # Keep ignored signals ignored, as under nohup.
                signal.signal(number, self._forward_signal)
        if self._is_in_job:
            wait = partial(retry_while_unreachable, self._schedule_leave, math.inf)
            threading.Thread(target=wait, daemon=True).start()

    def start_forwarding(self, command: ForegroundCommand) -> None:
        self._command = command

    def stop_forwarding(self) -> None:
        """Stop forwarding, and forget a signal that is too old to have caused the exit."""
        self._command = None
        if time.monotonic() - self._last_signal_at > SIGNAL_EXIT_WINDOW_SECONDS:
            self.add(Stop(None))

    def _forward_signal(self, number: int, frame: FrameType | None) -> None:
        if self._command is None:
            raise SystemExit(128 + number)
        self.add(Stop(signal.Signals(number)))
        self._last_signal_at = time.monotonic()
        threading.Thread(target=self._command.forward_signal, args=(number,), daemon=True).start()

    def leave_reason(self) -> str:
        if self.run_is_cancelled:
            return CANCELLED_REASON
        will_requeue = self._requeue_at_limit and self._requeue.is_possible
        if will_requeue and time.monotonic() > earliest_departure(self.received):
            return TIME_IS_UP
        return ""

    def _schedule_leave(self) -> None:
        """Sleep until the job's time limit is near, and schedule a graceful stop.

        The limit is queried only once.
        """
        if (end := self._query_end_time()) is None:
            return
        remaining = end - time.time()
        short_job_notice = min(2 * MIN_LEAVE_SECONDS, remaining / 2)
        longest_notice = max(MAX_SAVE_FRACTION * remaining, short_job_notice)
        notice = min(self._timing.notice, longest_notice)
        self._timing = replace(self._timing, notice=notice)
        time.sleep(max(0.0, end - time.time() - notice))

        seconds_to_leave = max(MIN_LEAVE_SECONDS, notice / 2)
        self.add(Departure(leave_at=time.monotonic() + max(0.0, notice - seconds_to_leave)))


class ForegroundWorkload(PlainCommandWorkload):
    """A plain command that starts as the job script would have started it: once, with the script's streams."""

    def __init__(self, signals: SignalForwarder) -> None:
        super().__init__()
        self._signals = signals
        self._exit_codes: dict[Attempt, int] = {}

    def exit_code(self, attempt: Attempt) -> int:
        """Return the command's exit code in ``attempt``, or 1 if the command did not start."""
        return self._exit_codes.get(attempt, 1)

    def prepare(self, attempt: Attempt, spec: LaunchSpec, env: Mapping[str, str]) -> LaunchSpec | Failure:
        context = attempt.context
        if problem := _check_node(context):
            return Failure.unhealthy_node(problem)

        interrupted_save.prepare_attempt(context.run, 0, attempt.number)
        resume = saved_checkpoints.resume_flags(context.settings.resume_args, context.run, 0, attempt.number)
        env = {"PYTHONUNBUFFERED": "1", **env, **command_identity(context, attempt.number)}  # The log has the loss.
        if attempt.number > 1:  # Some scripts resume only if this variable indicates a restart.
            env["SLURM_RESTART_COUNT"] = str(attempt.number - 1)
        words = [context.manifest.script, *context.manifest.script_args]
        if shell_words.EVAL_SCRIPT in words:
            resume = list(map(shlex.quote, resume))
        return replace(spec, flags=words, resume_flags=resume, env=env, nodes=context.nodes[:1], master="")

    @contextlib.contextmanager
    def launch(self, attempt: Attempt, spec: LaunchSpec) -> Iterator[Sequence[ForegroundCommand]]:
        os.makedirs(spec.folder, exist_ok=True)
        command = ForegroundCommand(spec)
        command.fork()
        self._signals.start_forwarding(command)
        try:
            yield [command]
        finally:
            self._exit_codes[attempt] = command.exit_code
            command.abort()
            command.wait()
            self._signals.stop_forwarding()


def _check_node(context: TaskContext) -> str | None:
    """Return the problem that prevents the command from starting on this node, or None.

    The command would have run without the kit, so a built-in check counts only after a failure on this node.
    """
    site_problem, builtin_problem = health_check.check_node_for_user_command(context.settings.device)
    failures = load_failures(context.run.lease_dir(0))
    last_failed_here = bool(failures) and failures[-1].host == context.nodes[0]
    if builtin_problem and not last_failed_here:
        logger.warning(f"warning: {builtin_problem}; starting the command anyway")
        return site_problem
    return site_problem or builtin_problem
