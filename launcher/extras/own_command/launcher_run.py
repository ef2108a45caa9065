"""Implement `launcher run COMMAND…`, which restarts a command in a job script or shell after a crash or a hang.

In all other respects, the command should behave as it would without the prefix. Slurm has already started the job
script, so the launcher has no control over its ``#SBATCH`` options.
"""

from __future__ import annotations

import contextlib
import getpass
import math
import os
import re
import shlex
import signal
import sys
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import FrameType

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.events.event_types import ExitEvent, LeaveEvent
from launcher.common.events.launcher_log import log_error, log_line
from launcher.common.files import create_once, exists_in_listing
from launcher.common.locks import acquire_lock
from launcher.common.parent import COMMAND_SIGNALS, proc_stat
from launcher.common.protocol.exit_causes import CANCELLED_REASON, TIME_IS_UP, Cause, Next
from launcher.common.system import background_thread, wait_until
from launcher.config.setting_layers import read_task_settings
from launcher.extras.own_command.attempts import SAVE_REQUEST_TIMEOUT_SECONDS, PlainCommandAttempt
from launcher.extras.own_command.parsing import shell_words
from launcher.extras.own_command.parsing.command_parser import read_command_script
from launcher.extras.own_command.parsing.script_copy import with_script_copy
from launcher.extras.own_command.processes.foreground_command import ForegroundCommand
from launcher.extras.own_command.run_identity import (
    claim_run,
    is_supervised,
    job_id,
    link_into_default_outputs,
    outputs_for,
)
from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
from launcher.monitor.exporters.alerts import export_in_background
from launcher.node import health_check
from launcher.node.exit_diagnosis import Failure
from launcher.node.launch_spec import LaunchSpec, command_identity
from launcher.node.task_context import TaskContext
from launcher.preflight.checks import PreflightResult
from launcher.replica_group.job_requeue import LISTENER_EXIT_TIMEOUT_SECONDS, JobRequeue, retry_while_unreachable
from launcher.replica_group.join import job_node_names, write_manifest
from launcher.replica_group.launcher_loop import REQUEUE_EXIT_CODE, GroupLauncher
from launcher.replica_group.leave_requests import LAST_TO_LEAVE, LeaveRequests
from launcher.replica_group.restart_policy import BACKOFF_SECONDS, Decision, load_failures
from launcher.run.directory import RunDir
from launcher.run.wandb_run import is_enabled
from launcher.slurm.commands import Slurm

#: An exit within this time after a signal is attributed to that signal. The sender then decides what happens next.
SIGNAL_EXIT_WINDOW_SECONDS = 300.0
#: Variable in which ``launcher/bin/launcher`` keeps the command's PYTHONHOME.
SAVED_PYTHONHOME = "LAUNCHER_PYTHONHOME"
#: Signals by which Slurm or a job script announces the time limit.
NOTICE_SIGNALS = (signal.SIGUSR1, signal.SIGUSR2)
#: Slurm may send the signal of ``--signal`` this much earlier than requested.
EARLY_NOTICE_SECONDS = 60
#: The `timeout` program in a command or script, and its exit code when the time has expired.
TIMEOUT_COMMAND, TIMEOUT_EXIT_CODE = re.compile(r"(?<![\w-])timeout\s"), 124
PREEMPTED = "Slurm is preempting the job"
#: Largest fraction of a job's remaining time that is reserved for the final checkpoint, except in short jobs.
MAX_SAVE_FRACTION = 0.1
#: Time that even a short job reserves for leaving, because the ranks may receive SIGTERM
#: only after `SAVE_REQUEST_TIMEOUT_SECONDS`.
MIN_LEAVE_SECONDS = 2 * SAVE_REQUEST_TIMEOUT_SECONDS
#: How long to wait for Slurm to terminate the job script after a requeue, so that the script does not run its next
#: line. The wait must be short, because a shell that traps SIGTERM runs its handler only after the launcher has exited.
TERMINATE_TIMEOUT_SECONDS = 5.0


def run_in_job_script(
    words: Sequence[str], env: Mapping[str, str], *, requeue_at_limit: bool = False, script: str = ""
) -> int:
    """Run a command with restarts and return its exit code, or exec it if it is already supervised or setup fails.

    After an exec, the plain command has replaced this process. Otherwise, `sys.stdout` is redirected to stderr, and a
    thread exports alerts if `on_alert` or W&B is configured.

    Args:
        requeue_at_limit: Whether to requeue the job when its time limit is near.
        script: The path of a copy of the command's script, or an empty string to run the original.
    """
    env = {**env}
    restored = {"PYTHONHOME": env.pop(SAVED_PYTHONHOME)} if SAVED_PYTHONHOME in env else {}
    os.environ.pop(SAVED_PYTHONHOME, None)
    words = words if script else shell_words.executable_argv(words, env)
    plain_argv = with_script_copy(words, Path(script)) if script else [*words]
    if is_supervised(env):
        os.execvpe(plain_argv[0], plain_argv, os.environ | restored)  # noqa: S606
    sys.stdout = sys.stderr  # Keep stdout for the command, whose output another program may parse.
    with contextlib.ExitStack() as stack:
        try:
            context = _claim_run_context(words, env, stack)
            if script:
                create_once(context.run.script, Path(script).read_text())
            if context.manifest.on_alert or is_enabled(env):
                stack.enter_context(export_in_background(context.run))
        except (KitError, OSError, ValueError) as error:
            log_error(f"the command runs without the kit: {error}")
            os.execvpe(plain_argv[0], plain_argv, os.environ | restored)  # noqa: S606
        _warn_if_inside_srun(env)
        if context.settings.hooks == "on":
            log_line(interrupted_save.PROTECTION_NOTE)
        return ForegroundLauncher(context, env | restored, requeue_at_limit=requeue_at_limit).run()


def _warn_if_inside_srun(env: Mapping[str, str]) -> None:
    """Warn that `launcher run` belongs before srun if this is the first of several ``srun launcher run`` tasks."""
    if env.get("SLURM_STEP_NUM_TASKS", "1") == "1" or env.get("SLURM_PROCID", "0") != "0":
        return
    with contextlib.suppress(OSError, KeyError, IndexError):  # A job that a task submitted inherits its variables.
        if ".batch]" in Path(f"/proc/{proc_stat(int(env['SLURM_TASK_PID']))[1]}/cmdline").read_text():
            return
    log_error(
        f"warning: each of the {env['SLURM_STEP_NUM_TASKS']} tasks is a separate run and restarts on its own; to "
        "restart them together, put `launcher run` before `srun`: `launcher run srun COMMAND`"
    )


# -- Run setup -------------------------------------------------------------------------------------


def _claim_run_context(words: Sequence[str], env: Mapping[str, str], stack: contextlib.ExitStack) -> TaskContext:
    """Create or reopen the run directory for the command ``words``, and return the task's context.

    A run is reopened after a requeue, and its ``finished`` marker is deleted. This also writes the manifest, and links
    the job's stdout and stderr files into the run.

    Without Slurm, the run is locked until ``stack`` closes, and a thread watches for `cancel --now`. Both are skipped
    if the lock is already held.
    """
    slurm = Slurm()
    job = job_id(env)
    nodes = job_node_names(env, slurm) if job else (os.uname().nodename,)
    launcher_env = {name: value for name, value in env.items() if name.startswith("TFT_")}
    settings = read_task_settings({"TFT_NODE_ADDRESS": nodes[0], **launcher_env}).model_copy(
        update={
            "command": True,
            "python": "python3",
            "script": words[0],
            "flags": list(words[1:]),
            "nodes_per_replica": len(nodes),
            "ranks_per_node": 1,
            "container": "",
            "device": "cuda" if env.get("CUDA_VISIBLE_DEVICES") and env.get("TFT_DEVICE") != "cpu" else "cpu",
        }
    )
    outputs = outputs_for(settings.outputs, job, env)
    run = claim_run(outputs, job or f"{time.time():.0f}", words, env.get("SLURM_RESTART_COUNT", "0"))
    if not env.get("TFT_OUTPUTS"):
        link_into_default_outputs(run)
    if not job and (lock := acquire_lock(run.local_lock)):
        stack.enter_context(lock)
        threading.Thread(target=_terminate_on_cancel, args=(run,), daemon=True).start()
    run.finished.unlink(missing_ok=True)  # A requeue reruns the entire job script.
    write_manifest(settings, PreflightResult(), run, ("", None), getpass.getuser())
    for stream, name in enumerate(("out", "err"), 1):
        with contextlib.suppress(OSError):  # The link may already exist.
            if os.path.isfile(log := os.readlink(f"/proc/self/fd/{stream}")):
                run.log(0, name).symlink_to(log)
    # The stored manifest holds the command from before any requeue, which may contain outdated addresses.
    manifest = replace(run.manifest(), script=words[0], script_args=tuple(words[1:]))
    return TaskContext(settings, run, manifest, 0, nodes, job, slurm)


def _terminate_on_cancel(run: RunDir) -> None:
    """Block until `cancel --now` creates its marker file, then send SIGTERM to this process."""
    while not exists_in_listing(run.cancel_now_marker):
        time.sleep(1.0)
    os.kill(os.getpid(), signal.SIGTERM)


# -- Supervision -----------------------------------------------------------------------------------


class SignalForwarder(LeaveRequests):
    """Forwards signals to the command, and detects an approaching time limit with a timer instead of SIGUSR2."""

    def __init__(self, context: TaskContext, requeue: JobRequeue, *, requeue_at_limit: bool) -> None:
        """Store the settings, without installing signal handlers or starting the timer yet."""
        super().__init__(
            LAST_TO_LEAVE,
            context.settings.notice,
            partial(context.slurm.end_time, context.task_id),
            PlainCommandAttempt.cancel_timeout,
        )
        self._requeue = requeue
        self._requeue_at_limit = requeue_at_limit
        self._is_in_job = bool(context.task_id)
        self.last_signal_at = 0.0
        """Monotonic time of the most recent signal."""
        self.command: ForegroundCommand | None = None

    def install_signal_handlers(self) -> None:
        """Install handlers that forward signals, except ignored ones, and start the time-limit thread in a Slurm job.

        The `COMMAND_SIGNALS` are forwarded to the command.
        """
        for number in COMMAND_SIGNALS:
            if signal.getsignal(number) is not signal.SIG_IGN:  # Keep ignored signals ignored, as under nohup.
                signal.signal(number, self._forward_signal)
        if self._is_in_job:
            wait = partial(retry_while_unreachable, self._schedule_leave, math.inf)
            threading.Thread(target=wait, daemon=True).start()

    def _forward_signal(self, number: int, frame: FrameType | None) -> None:
        """Record a signal and forward it from a thread, or raise `SystemExit` if no command is running."""
        if self.command is None:
            raise SystemExit(128 + number)
        self.stop_signal, self.last_signal_at = signal.Signals(number), time.monotonic()
        threading.Thread(target=self.command.forward_signal, args=(number,), daemon=True).start()

    def leave_reason(self) -> str:
        """Return why to stop (a cancellation, or the time limit if a requeue is enabled and possible), or else ""."""
        if self.run_is_cancelled:
            return CANCELLED_REASON
        return (
            TIME_IS_UP
            if self._requeue_at_limit and self._requeue.is_possible and time.monotonic() > self._leave_at
            else ""
        )

    def _schedule_leave(self) -> None:
        """Sleep until any time limit of the job is near and schedule the stop, with less notice if time is short.

        The limit is queried only once, and this returns at once if there is none. The stop is graceful.
        """
        if (end := self._query_end_time()) is None:
            return
        remaining = end - time.time()
        self._notice_seconds = min(
            self._notice_seconds, max(MAX_SAVE_FRACTION * remaining, min(2 * MIN_LEAVE_SECONDS, remaining / 2))
        )
        time.sleep(max(0.0, end - time.time() - self._notice_seconds))
        self._leave_at = time.monotonic() + max(
            0.0, self._notice_seconds - max(MIN_LEAVE_SECONDS, self._notice_seconds / 2)
        )


class ForegroundAttempt(PlainCommandAttempt):
    """Runs and supervises the command of `launcher run` once, in the foreground, and keeps its exit code."""

    _leave_requests: SignalForwarder
    exit_code = 1

    def _check_node(self, spec: LaunchSpec) -> str:
        """Run the health checks, and return the problem that prevents the command from starting, or an empty string.

        A failed site check always prevents the start. A failed built-in check does so only if the latest recorded
        failure was on this node, and otherwise only logs a warning.
        """
        site_problem, problem = health_check.check_node_for_user_command(self._context.settings.device)
        failures = load_failures(self._run.lease_dir(0))
        if problem and not (failures and failures[-1].host == self._context.nodes[0]):
            log_error(f"warning: {problem}; starting the command anyway")
            return site_problem
        return site_problem or problem

    def _prepare_launch(self, spec: LaunchSpec, env: Mapping[str, str]) -> LaunchSpec:
        """Commit or roll back unfinished saves, and return a single-node spec with resume flags and restart variables.

        The spec runs the command once, in ``env`` plus the hooks' variables. From the second attempt on,
        ``SLURM_RESTART_COUNT`` is overwritten with the number of earlier attempts.
        """
        context = self._context
        interrupted_save.prepare_attempt(context.run, 0, self.number)
        resume = saved_checkpoints.resume_flags(context.settings.resume_args, context.run, 0, self.number)
        env = {"PYTHONUNBUFFERED": "1", **env, **command_identity(context, self.number)}  # The log has the loss.
        if self.number > 1:  # Some scripts resume only if this variable indicates a restart.
            env["SLURM_RESTART_COUNT"] = str(self.number - 1)
        words = [context.manifest.script, *context.manifest.script_args]
        if shell_words.EVAL_SCRIPT in words:
            resume = [*map(shlex.quote, resume)]
        return replace(spec, flags=words, resume_flags=resume, env=env, nodes=context.nodes[:1], master="")

    @contextlib.contextmanager
    def _launch_ranks(self, spec: LaunchSpec) -> Iterator[Sequence[ForegroundCommand]]:
        """Start the command in the foreground, and on exit store its exit code and kill its remaining processes."""
        os.makedirs(spec.folder, exist_ok=True)
        command = ForegroundCommand(spec)
        command.fork()
        self._leave_requests.command = command
        try:
            yield [command]
        finally:
            self.exit_code = command.exit_code
            command.abort()
            command.wait()
            self._leave_requests.command = None


class ForegroundLauncher(GroupLauncher):
    """Runs the command of `launcher run`, and restarts it or requeues the job after a failure."""

    _leave_requests: SignalForwarder
    _attempt: ForegroundAttempt

    def __init__(self, context: TaskContext, env: Mapping[str, str], *, requeue_at_limit: bool) -> None:
        """Set up the launcher, and start checking whether Slurm can requeue the job.

        With ``requeue_at_limit``, this also enables requeuing for the job if only the site default has disabled it.
        This waits a few seconds for the check (see `JobRequeue.check_job`). `run` installs the signal handlers.
        """
        super().__init__(context, env, ForegroundAttempt, lambda run, message: None)  # There is no lighthouse.
        self._job_requeue = JobRequeue(context, env)
        self._job_requeue.check_job(is_requested=requeue_at_limit)
        self._leave_requests = SignalForwarder(context, self._job_requeue, requeue_at_limit=requeue_at_limit)
        self._attempt = ForegroundAttempt(context, 0, self._leave_requests)

    def run(self) -> int:
        """Run the command with restarts, and return the exit code for `launcher run`, which is normally the command's.

        The launcher's own exit code is returned after a requeue, or if the command failed but exited with 0. If a stop
        signal or a cancellation ends an attempt, the result is the command's exit code. A signal that arrives while no
        command is running raises `SystemExit` instead.
        """
        with background_thread(self._job_requeue.listen_for_node_loss, LISTENER_EXIT_TIMEOUT_SECONDS):
            code = super().run()
        if self._leave_requests.stop_signal is not None or self._leave_requests.run_is_cancelled:
            return self._attempt.exit_code
        # The command may have exited with 0 despite the failure that made the launcher give up.
        return code if code == REQUEUE_EXIT_CODE else self._attempt.exit_code or code

    def _handle_attempt_exit(self, failure: Failure | None) -> int | None:
        """Finish, requeue or give up and return an exit code, or None to restart, treating planned stops as clean.

        Unlike in the base class, a stop by a time limit, a preemption, a notice signal or `timeout` is not a failure. A
        signal that the launcher received more than `SIGNAL_EXIT_WINDOW_SECONDS` ago is forgotten.
        """
        if time.monotonic() - self._leave_requests.last_signal_at > SIGNAL_EXIT_WINDOW_SECONDS:
            self._leave_requests.stop_signal = None
        # A command that exits with 0 after SIGTERM may have saved for a preemption instead of finishing.
        if self._attempt.is_fenced or not (failure or self._handled_signal() is signal.SIGTERM):
            return super()._handle_attempt_exit(failure)
        if self._leave_requests.stop_signal in NOTICE_SIGNALS:
            return self._stop_as_planned(f"it received {self._leave_requests.stop_signal.name}")
        is_requested = (
            self._leave_requests.stop_signal or self._leave_requests.run_is_cancelled or self._attempt.leave_reason
        )
        if is_requested or (failure and failure.ending.cause is Cause.UNFIT_NODE):
            return super()._handle_attempt_exit(failure)

        status = self._job_requeue.status()
        if status and not status.is_running:  # Slurm is ending the job, and may have signaled only its steps.
            self._leave_requests.stop_signal = signal.SIGTERM
        elif reason := PREEMPTED if status and status.is_preempted else self._planned_stop_reason(failure):
            return self._stop_as_planned(reason)
        return super()._handle_attempt_exit(failure)

    def _handled_signal(self) -> signal.Signals | None:
        """Return the external stop signal that a process of the command handled in the last five minutes, or None."""
        handled = self._attempt.stop_signal()
        return handled.number if handled and time.time() - handled.t < SIGNAL_EXIT_WINDOW_SECONDS else None

    def _planned_stop_reason(self, failure: Failure | None) -> str:
        """Guess whether a time limit, a notice signal or `timeout` stopped the command, and return the reason or ""."""
        context, code, number = self._context, self._attempt.exit_code, self._handled_signal()
        with absorb("check for the time limit", KitError):  # The other signs remain.
            if context.task_id and number is signal.SIGTERM and self._is_time_limit_notice():
                return TIME_IS_UP
        if number in NOTICE_SIGNALS or code - 128 in NOTICE_SIGNALS:
            return f"it received {signal.Signals(number if number in NOTICE_SIGNALS else code - 128).name}"

        words = [context.manifest.script, *context.manifest.script_args]
        # If a script continues after `timeout`, the only sign is the SIGTERM that the ranks received.
        was_terminated = failure is None or failure.ending.cause is Cause.KILL_REQUEST
        has_expired = code == TIMEOUT_EXIT_CODE or (code == 0 and was_terminated)
        uses_timeout = any(map(TIMEOUT_COMMAND.search, [" ".join(words), read_command_script(words)]))
        return "its `timeout` expired" if has_expired and uses_timeout else ""

    def _is_time_limit_notice(self) -> bool:
        """Return True if the job script has ``#SBATCH --signal=TERM@N`` and Slurm shows that this signal is due."""
        slurm, task = self._context.slurm, self._context.task_id
        requested = re.search(
            r"(?m)^#SBATCH.*--signal[= ](?:R:)?(?:(?:SIG)?TERM|15)(?:@(\d+))?", slurm.batch_script(task)
        )
        end = slurm.end_time(task) if requested else None
        return bool(requested and end and end - time.time() < int(requested[1] or 60) + EARLY_NOTICE_SECONDS)

    def _stop_as_planned(self, reason: str) -> int:
        """Record that the command stopped on purpose and will not be restarted, and return 0.

        Unfinished saves are committed only if the command exited with 0, and the attempt is cleaned up. The job is
        requeued only after a preemption, once the job script exits. No failure is counted, and the job script still
        receives the command's exit code.
        """
        attempt = self._attempt
        if attempt.exit_code == 0:
            attempt.commit_saves()
        attempt.clean_up()
        attempt.record_event(LeaveEvent())
        message = f"stopped with exit code {attempt.exit_code} and is not restarted, because {reason}"
        if reason == PREEMPTED and self._job_requeue.requeue_after_script():
            message += "; the job is requeued when its script exits"
            event = ExitEvent(code=REQUEUE_EXIT_CODE, reason=message, next=Next.ELSEWHERE.value)
            self._record_exit(event, Cause.PREEMPTED)
        else:
            self._record_exit(ExitEvent(code=0, reason=message))  # With another code, a guardian would requeue the job.
        return 0

    @property
    def _can_requeue(self) -> bool:
        """Whether Slurm is expected to accept a requeue of this job."""
        return self._job_requeue.is_possible

    def _back_off(self, decision: Decision) -> None:
        """Sleep for ``decision.pause``, but skip a pause of up to 30 s before a requeue, which has its own delay."""
        if decision.next is not Next.ELSEWHERE or not self._can_requeue or decision.pause > max(BACKOFF_SECONDS):
            super()._back_off(decision)

    def _requeue(self, nodes: int = 0) -> int | None:
        """Requeue the whole job, ignoring ``nodes``, and wait briefly to be killed, or return None if that fails.

        None makes the command restart in place. After a requeue, this waits up to `TERMINATE_TIMEOUT_SECONDS` for Slurm
        to terminate the job script, and returns `REQUEUE_EXIT_CODE`. The node of the latest failure is excluded if
        possible, unless the command was asked to leave.
        """
        if not self._can_requeue:
            log_error("restarting the command in place: cannot move to another node without `#SBATCH --requeue`")
            return None
        script = os.getppid()
        bad_node = self._last_failure[1].host if self._last_failure and not self._attempt.leave_reason else ""
        if not self._job_requeue.requeue(bad_node):
            return None
        if self._env.get("SLURM_TASK_PID") != str(os.getpid()):  # After `exec`, there is no script to wait for.
            wait_until(lambda: os.getppid() != script, TERMINATE_TIMEOUT_SECONDS)
        return REQUEUE_EXIT_CODE
