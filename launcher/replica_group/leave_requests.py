"""When a replica group must leave its node: because of a signal, because its run ends, or because another job needs the
node."""

from __future__ import annotations

import contextlib
import math
import os
import signal
import subprocess
import threading
import time
from collections.abc import Callable
from types import FrameType

from launcher.common.errors import KitError
from launcher.common.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.common.parent import die_with_parent_argv
from launcher.slurm import STEP_RESOURCE_VARIABLES, Slurm, srun_on_node

#: Seconds for ranks to end after SIGTERM. Slurm kills them after KillWait, 30 s by default.
SIGTERM_GRACE_SECONDS = 20.0
#: Least seconds for ranks to finish their step and leave, where Slurm does not wait. The last group saves a checkpoint.
LEAVE_TIMEOUT_SECONDS = 240.0
#: Least seconds to leave if a whole run of the kit's own trainer ends: the checkpoint may be large, and nothing waits
#: for the node.
CANCEL_TIMEOUT_SECONDS = 3700.0
#: The replica group that is the last to leave when a time limit is near. So is one that trains alone: nobody has its
#: state.
LAST_TO_LEAVE = 1
#: A step of a job that only waits for the signal of Slurm, and what it prints then.
PREEMPTION_LISTENER_SCRIPT, PREEMPTION_MARKER = "trap 'echo wanted; kill $!' TERM; sleep infinity & wait", b"wanted"


class LeaveRequests:
    """Whether a replica group must leave its node, and why.

    ==================  ==========================================================
    SIGTERM and others  the task ends
    SIGUSR1             the group moves to another node
    SIGUSR2             its time limit is near: it leaves in time, and starts anew
    ==================  ==========================================================

    Some clusters also send SIGUSR2 when another job needs the node (``send_user_signal``).
    """

    def __init__(
        self,
        replica: int,
        notice: float,
        query_end_time: Callable[[], float | None],
        cancel_timeout: float = CANCEL_TIMEOUT_SECONDS,
    ) -> None:
        """
        Args:
            replica: number of the group; `LAST_TO_LEAVE`: it trains alone.
            notice: seconds between SIGUSR2 and the time limit.
            end: asks Slurm when it will end this task, Unix seconds; None: it has no time limit.
            last_leave: seconds for the ranks to leave when the whole run ends.
        """
        self._replica = replica
        self._notice_seconds = notice
        self._query_end_time = query_end_time
        self._cancel_timeout = cancel_timeout
        self._started_at = time.monotonic()
        self.has_running_ranks = False
        """Whether other groups count on this one, so that it must not end at once."""

        self.stop_signal: signal.Signals | None = None
        """Signal that ends the task."""
        self.run_is_cancelled = False
        self._must_move = False
        """Whether another job needs the node, or a person."""
        self._leave_at = math.inf

    def install_signal_handlers(self) -> None:
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, self._on_stop_signal)
        signal.signal(signal.SIGUSR1, self._on_move_signal)
        signal.signal(signal.SIGUSR2, self._on_time_limit_signal)

    def leave_reason(self) -> str:
        """Why the group must leave now; empty if it need not."""
        if self.stop_signal is not None:
            return self.stop_signal.name
        if self.run_is_cancelled:
            return CANCELLED_REASON
        if self._must_move:
            return MOVES
        return TIME_IS_UP if time.monotonic() > self._leave_at else ""

    def leave_timeout(self) -> float:
        """Seconds for the ranks to leave."""
        if self.stop_signal:
            return SIGTERM_GRACE_SECONDS
        if self.run_is_cancelled:
            return self._cancel_timeout
        is_time_up = self.leave_reason() == TIME_IS_UP
        before_limit = self._notice_seconds * (1 - leave_delay_fraction(self._replica if is_time_up else LAST_TO_LEAVE))
        return max(LEAVE_TIMEOUT_SECONDS, before_limit)

    @property
    def is_near_time_limit(self) -> bool:
        """Whether the group leaves soon, because of its time limit."""
        return self._leave_at < math.inf

    def leave_early(self) -> None:
        """Its time limit is near, and this is a good moment."""
        self._leave_at = min(self._leave_at, time.monotonic())

    def _on_stop_signal(self, number: int, frame: FrameType | None) -> None:
        self.stop_signal = signal.Signals(number)
        if not self.has_running_ranks:
            raise SystemExit(128 + number)

    def _on_move_signal(self, number: int, frame: FrameType | None) -> None:
        self._must_move = True

    def _on_time_limit_signal(self, number: int, frame: FrameType | None) -> None:
        now = time.monotonic()
        if now - self._started_at > self._notice_seconds:  # else the next time limit would be as short
            self._leave_at = now + self._notice_seconds * leave_delay_fraction(self._replica)
        threading.Thread(target=self._leave_if_preempted, daemon=True).start()

    def _leave_if_preempted(self) -> None:
        """Slurm ends the task much sooner than at its time limit, or it has none."""
        with contextlib.suppress(KitError):
            end = self._query_end_time()
            if end is None or end - time.time() < self._notice_seconds / 2:
                self._must_move = True


# -- another job needs the node --------------------------------------------------------------------
# Where a partition or a QOS has a GraceTime, Slurm first tells the steps of a job, and only at the end of that time the
# batch script, in which the launcher runs. Without a step that listens, the other job would wait the whole time.


def listen_for_preemption(slurm: Slurm, node: str, on_preemption: Callable[[], None]) -> bool:
    """Call ``make_room`` from a thread when Slurm wants the nodes of this task back. False: it gives no time, or does
    not say."""
    with contextlib.suppress(KitError):  # then the group is told at the end of that time
        if slurm.may_give_grace_time():
            threading.Thread(target=_await_preemption, args=(node, on_preemption), daemon=True).start()
            return True
    return False


def prevent_requeue(slurm: Slurm, task: str) -> None:
    """Have Slurm not start a task again that ends now for good.

    Works around: since 24.05, Slurm starts it once more if it has ever taken its node back with a GraceTime, also after
    a requeue. To those who wait for the success of the task, it has not succeeded then. So for them it may start again,
    and end.
    """
    with contextlib.suppress(KitError):
        if int(task.partition("_")[0]) not in slurm.dependency_job_ids():
            slurm.disable_requeue(task)


def _await_preemption(node: str, make_room: Callable[[], None]) -> None:
    env = {name: text for name, text in os.environ.items() if name not in STEP_RESOURCE_VARIABLES}
    argv = die_with_parent_argv(srun_on_node(node, ["sh", "-c", PREEMPTION_LISTENER_SCRIPT]))
    pipe = subprocess.PIPE
    nowhere = subprocess.DEVNULL
    with subprocess.Popen(argv, env=env, stdin=nowhere, stdout=pipe, stderr=nowhere) as step:
        assert step.stdout is not None
        if any(PREEMPTION_MARKER in line for line in step.stdout):  # a site's TaskProlog may print others before
            make_room()


# -- a time limit is near --------------------------------------------------------------------------


def leave_delay_fraction(replica: int) -> float:
    """When a replica group leaves whose time limit is near, as a part of the time that is left.

    Half of the groups leave at once. The others leave when those are back, so that somebody always has the state of the
    run. In each half, one group stays a little longer: if no other one trains by then, it saves a checkpoint.
    """
    is_in_second_half = replica % 2 == 1
    stays_longer = replica < 2
    return 0.5 * is_in_second_half + 0.1 * stays_longer
