"""Subclasses of `Attempt` for user-supplied scripts and commands.

ARCHITECTURE.md, "Kinds of runs", describes what each class trains. `launcher/node/launch_spec.py` and
`launcher/extras/own_command/processes/argv_and_env.py` build the ranks' arguments and environment.

| | `Attempt` | `ScriptAttempt` | `CommandAttempt` | `PlainCommandAttempt` |
|---|---|---|---|---|
| ranks started by | the launcher | the launcher | the command | the command |
| unit of progress | a commit | a commit, or 10 min | a commit, or 10 min | an optimizer step, or 10 min |
| hangs detected by | the guardian | the guardian | the guardian | the launcher |
| checkpoints saved by | the trainer | the script | the script | the script, also on request before leaving |
| leave signal sent to | the first node | the first node | the first node | all ranks |
"""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import ClassVar

from launcher.checkpoints.run_files import is_signature_lost
from launcher.common.absorbed_errors import absorb
from launcher.common.events.event_types import (
    OMITTED,
    CommitEvent,
    EndEvent,
    LeaveEvent,
    MetricsEvent,
    QuorumEvent,
    StartEvent,
)
from launcher.common.events.launcher_log import log_error
from launcher.common.files import exists_in_listing
from launcher.common.protocol import signature
from launcher.common.protocol.exit_causes import Cause, ExitInfo
from launcher.common.system import background_thread
from launcher.extras.hooks import early_save
from launcher.extras.hooks.torchft_manager import ASSIGN_REPLICA_ID_VARIABLE
from launcher.extras.own_command import elastic_nodes
from launcher.extras.own_command.parsing.command_parser import read_command_script
from launcher.extras.own_command.processes import argv_and_env, masked_crash, stall_detector
from launcher.extras.own_command.processes.command_process import CommandProcess
from launcher.extras.own_command.processes.loss_in_log import read_latest_loss
from launcher.extras.own_command.processes.stop_signals import StopSignal, latest_stop_signal
from launcher.extras.own_command.saves import interrupted_save, saved_checkpoints
from launcher.node.exit_diagnosis import Failure
from launcher.node.hangs.blocking_ranks import blame_lingering_ranks
from launcher.node.launch_spec import LaunchSpec
from launcher.replica_group.all_ranks import NodeRanks, inspect_all_ranks, launch_ranks
from launcher.replica_group.attempt import MAILBOX_POLL_INTERVAL_SECONDS, Attempt
from launcher.replica_group.leave_requests import LEAVE_TIMEOUT_SECONDS
from launcher.replica_group.restart_policy import FailureRecord, all_ranks_finished
from launcher.run.manifest import Manifest
from launcher.run.run_kind import RunKind

#: Run time that counts as one step for a script that reports no steps. Such a script has made progress if it ran longer
#: than ever before, or for `ASSUMED_PROGRESS_SECONDS`, by which time it is assumed to have saved.
ASSUMED_STEP_SECONDS = 600.0
ASSUMED_PROGRESS_SECONDS = 6 * 3600.0
#: Timeout for a command's ranks to agree on a step and save a checkpoint after it.
SAVE_REQUEST_TIMEOUT_SECONDS = 30.0
#: Interval between reads of the loss from a command's log.
POLL_INTERVAL_SECONDS = 5.0


def attempt_class_for(manifest: Manifest) -> type[Attempt]:
    """Return the `Attempt` class for the run's kind: the built-in trainer, a user's script or a user's command."""
    classes: dict[RunKind, type[Attempt]] = {
        RunKind.SCRIPT: ScriptAttempt,
        RunKind.TORCHFT_COMMAND: CommandAttempt,
        RunKind.PLAIN_COMMAND: PlainCommandAttempt,
    }
    return classes.get(manifest.kind, Attempt)


class ScriptAttempt(Attempt):
    """An attempt of a user's script that uses torchft."""

    is_user_code: ClassVar = True
    cancel_timeout: ClassVar = LEAVE_TIMEOUT_SECONDS  # The script may ignore SIGTERM and keep training.

    def has_finished(self, failure: Failure | None) -> bool:
        """Return True if the script ran to its end without a stop request, even if it then hung or crashed.

        After a failure, this requires that `Failure.is_sudden` is set, which it normally is not for an OOM kill, and
        that every rank that started reached the end of its script.
        """
        if self.leave_reason:  # A script that saves and exits on request only appears to have finished.
            return False
        events = self.events()
        if failure:
            return failure.is_sudden and all_ranks_finished(events)
        return not any(isinstance(event, LeaveEvent) for event in events)

    def failure_record(self, failure: Failure, newest_before: int) -> FailureRecord:
        """Build the failure record, counting each 10 minutes of run time as a step if the script reported no steps.

        Run time is used only if the attempt has no recent quorum or commit event. In that case, an attempt that ran for
        `ASSUMED_PROGRESS_SECONDS` counts as progress even if an earlier one ran longer.
        """
        record = super().failure_record(failure, newest_before)
        # A quorum event is recorded only on a change, possibly millions of events ago. Commits are recorded every step.
        if any(isinstance(event, QuorumEvent | CommitEvent) for event in self.events()):
            return record
        seconds = time.monotonic() - self._started_at
        step = int(seconds // ASSUMED_STEP_SECONDS)
        highest = step if seconds < ASSUMED_PROGRESS_SECONDS else newest_before + 1
        return replace(record, step=step, newest=max(newest_before, highest))


class CommandAttempt(ScriptAttempt):
    """An attempt of a user's command, which starts its own ranks. Hooks (`launcher/extras/hooks`) report on them."""

    _is_sole_writer: ClassVar = False
    """Whether no other replica group saves the same files."""

    def _check_code(self) -> Failure | None:
        """Return a fatal failure if the run uses torchft and a Python file that the command names has changed."""
        manifest = self._context.manifest
        if not manifest.uses_torchft:
            return None
        if is_signature_lost(self._run):
            log_error(f"warning: {self._run.signature} was deleted, so the command's files are not compared")
            return None
        files = {word: word for word in (manifest.script, *manifest.script_args) if word.endswith(".py")}
        differences = signature.compare_with_run(
            self._run.signature,
            signature.hash_files(files),
            replica=self._context.replica,
            num_groups=manifest.group_size,
        )
        reason = signature.describe_differences(differences, signature.resubmit_advice(self._run.name))
        return Failure(reason=reason, ending=ExitInfo(cause=Cause.MISMATCH)) if differences else None

    def _prepare_launch(self, spec: LaunchSpec, env: Mapping[str, str]) -> LaunchSpec:
        """Return the spec for the user's command, first committing or rolling back open saves unless torchft is used.

        Interrupted saves are committed if they are complete. With torchft, the spec also makes the hooks assign the
        replica ID.
        """
        spec = argv_and_env.prepare_command_launch(spec, self._context, self.number, env)
        return spec if self._is_sole_writer else replace(spec, env={**spec.env, ASSIGN_REPLICA_ID_VARIABLE: "1"})

    def _launch_ranks(self, spec: LaunchSpec) -> contextlib.AbstractContextManager[Sequence[NodeRanks]]:
        """Return a context manager that runs the command on each node, or only here if it spans the nodes itself."""
        return launch_ranks(
            spec,
            CommandProcess,
            first_node_only=argv_and_env.launches_on_all_nodes(spec.flags),
            on_unresponsive=self._context.excluded_nodes.add,
        )

    def find_masked_crash(self) -> Failure | None:
        """Return a Python crash that a shell script hid by exiting with 0, but only warn if the crash may be harmless.

        A crash may be harmless if, for example, a rank has started. This returns None in that case, if there is no
        crash, if the run has no command with a shell script, or if the ranks were asked to stop.
        """
        manifest = self._context.manifest
        if not self._context.settings.command or self.leave_reason:
            return None
        script = read_command_script([manifest.script, *manifest.script_args])
        if not script:
            return None
        has_ranks = any(isinstance(event, StartEvent) for event in self.events())
        folder = self._run.rank_log_dir(self._context.replica, self.number)
        return masked_crash.find_masked_crash(folder, script, has_ranks=has_ranks)

    def stop_signal(self) -> StopSignal | None:
        """Return the latest signal that announced a planned stop to the command's processes, or None if there was none.

        SIGUSR1 and SIGUSR2 count as signals from outside if any process handled them, and SIGTERM counts only if all
        tasks of srun or mpirun handled it. The processes of this attempt on all nodes are included.
        """
        return latest_stop_signal(self._run.rank_log_dir(self._context.replica, self.number))

    @contextlib.contextmanager
    def _run_watchers(self, folder: str) -> Iterator[None]:
        """While the context is active, run the threads that track checkpoint saves and report the loss in the log."""
        with (
            background_thread(
                partial(saved_checkpoints.watch_saves, self._run, self._context.replica, self.number),
                POLL_INTERVAL_SECONDS,
            ),
            background_thread(partial(self._report_loss, f"{folder}/0.log"), POLL_INTERVAL_SECONDS),
        ):
            yield

    def _report_loss(self, log: str, stop: threading.Event) -> None:
        """Poll ``log`` until ``stop`` is set, and record a ``metrics`` event whenever the loss changes.

        Some scripts show no other progress.
        """
        previous = None
        while True:
            is_last = stop.wait(POLL_INTERVAL_SECONDS)
            loss = read_latest_loss(log)
            if loss is not None and repr(loss) != previous:
                previous = repr(loss)
                local = self._node_ranks[0] if self._node_ranks else None
                pid = local.non_torch_trainer_pid() if isinstance(local, CommandProcess) else 0
                self.record_event(MetricsEvent(step=self._steps_done(), loss=loss, pid=pid or OMITTED))
            if is_last:
                return

    def _signal_leave(self) -> None:
        """Signal the first node's ranks to exit: SIGINT after Ctrl-C, otherwise SIGTERM."""
        self._signal_node(self._node_ranks[0])

    def _signal_node(self, node_ranks: NodeRanks) -> None:
        """Send SIGINT to a local command after Ctrl-C, or otherwise have SIGTERM sent to the node's ranks."""
        if self._is_interrupted and isinstance(node_ranks, CommandProcess):
            node_ranks.interrupt()
        else:
            node_ranks.leave()

    @property
    def _is_interrupted(self) -> bool:
        """Whether the user pressed Ctrl-C, which must reach the command as SIGINT."""
        return exists_in_listing(self._run.interrupt_marker)

    def failure_record(self, failure: Failure, newest_before: int) -> FailureRecord:
        """Build the failure record, noting if the attempt may have failed because its node count changed.

        If the attempt committed no step, and the latest checkpoint was saved with a different number of nodes,
        ``nodes_before`` is set to that number.
        """
        record = super().failure_record(failure, newest_before)
        if any(isinstance(event, CommitEvent) and event.committed for event in self.events()):
            return record
        # Loading the latest checkpoint may require the node count that saved it.
        nodes = saved_checkpoints.latest_save(self._run, self._context.replica, self.number).nodes
        return replace(record, nodes_before=0 if nodes == len(self._context.nodes) else nodes)

    def clean_up(self, *, has_finished: bool = False) -> None:
        """Delete stale locks and unneeded checkpoint backups after the final attempt, ignoring I/O errors.

        Unless ``has_finished`` is set, interrupted saves are also committed or rolled back. That is skipped with
        torchft, because other replica groups may write the same files.
        """
        next_attempt = self.number + 1
        with absorb("finalize the script's saves", OSError):
            interrupted_save.finalize_saves(
                self._run,
                self._context.replica,
                next_attempt,
                is_sole_writer=self._is_sole_writer,
                has_finished=has_finished,
            )


class PlainCommandAttempt(CommandAttempt):
    """One attempt of a command without torchft, in which the launcher also detects hangs and requests a final save.

    No peer holds its state, detects its hangs or trains in its absence.
    """

    _is_sole_writer: ClassVar = True
    _has_save_response = False
    """Whether the ranks responded to the save request, with or without saving a checkpoint."""

    @contextlib.contextmanager
    def _run_watchers(self, folder: str) -> Iterator[None]:
        """While the context is active, run the threads for hang detection, saves, loss reports and growing the job."""
        with (
            background_thread(partial(self._detect_hang, folder)),
            background_thread(partial(self._request_save_before_leave, folder)),
            background_thread(
                partial(elastic_nodes.grow_when_nodes_free, self._context, self.number, self.record_event)
            ),
            super()._run_watchers(folder),
        ):
            yield

    def _detect_hang(self, folder: str, stop: threading.Event) -> None:
        """Poll the ranks, and mark the attempt as hung if they idle for ``hang_after`` seconds (0 disables this)."""
        seconds = self._context.settings.hang_after
        inspect_ranks = partial(inspect_all_ranks, self._node_ranks)
        read_progress = partial(self._read_progress, folder)
        if stall_detector.watch_for_stall(inspect_ranks, read_progress, seconds, self._report_lingering_ranks, stop):
            self._hang_reason = f"the ranks have been idle for {seconds:.0f} s"

    def _report_lingering_ranks(self) -> None:
        """Record a ``held_up`` event and log a stack trace if ranks are waiting after others exited successfully."""
        finished = {event.rank for event in self.events() if isinstance(event, EndEvent)}
        if blame := blame_lingering_ranks(inspect_all_ranks(self._node_ranks), finished):
            self.record_event(blame.as_event())
            log_error("\n  ".join([f"{self.name}: {blame.message}", *blame.ranks[0].stacks.splitlines()]))

    # -- Leaving the nodes -------------------------------------------------------------------------

    def _request_save_before_leave(self, folder: str, stop: threading.Event) -> None:
        """Request a checkpoint when the group is about to leave, and let the group leave early once one is complete.

        This polls until ``stop`` is set, or until the ranks have responded and must stop. The checkpoint, whether
        requested or regular, keeps the group from having to repeat steps.
        """
        step_at_request: int | None = None
        while not stop.wait(MAILBOX_POLL_INTERVAL_SECONDS):
            if not os.path.isdir(folder) or not (self._leave_requests.is_near_time_limit or self.leave_reason):
                continue  # The ranks have not started, or the group is not leaving.
            done = self._steps_done()
            if step_at_request is None:
                step_at_request = done
                Path(folder, early_save.REQUEST_FILE).touch()
            responses = {early_save.SAVED_FILE, early_save.NOT_SAVED_FILE}.intersection(os.listdir(folder))
            step = saved_checkpoints.latest_save(self._run, self._context.replica, self.number + 1).step
            # A later step shows that the checkpoint is complete.
            if early_save.SAVED_FILE in responses or step_at_request < step < done:
                self._leave_requests.leave_early()
            if responses and self.leave_reason:
                self._has_save_response = True
                return

    def _may_leave(self, seconds: float) -> bool:
        """Return True if the launcher should stop waiting for the final save and signal the ranks to exit.

        ``seconds`` is the time since the group was asked to leave. The wait ends when the ranks respond, even if they
        cannot save, or after `SAVE_REQUEST_TIMEOUT_SECONDS`. There is no wait after a stop signal or Ctrl-C.
        """
        has_time = self._leave_requests.stop_signal is None and not self._is_interrupted
        return self._has_save_response or not has_time or seconds > SAVE_REQUEST_TIMEOUT_SECONDS

    def _signal_leave(self) -> None:
        """Signal the ranks on every node to exit: SIGINT to a local command after Ctrl-C, otherwise SIGTERM.

        The ranks do not relay the signal, and all of them need it to save together.
        """
        for node_ranks in self._node_ranks:
            self._signal_node(node_ranks)

    # -- After the ranks exit ----------------------------------------------------------------------

    def failure_record(self, failure: Failure, newest_before: int) -> FailureRecord:
        """Build the failure record, including the error if it looks like a bug in the script."""
        # Only this class records script errors. With torchft, another group may have caused the error.
        script_error = failure.ending.error if failure.ending.is_mistake else ""
        return replace(super().failure_record(failure, newest_before), mistake=script_error)

    def commit_saves(self) -> None:
        """Record this attempt's open saves as complete, or check them if it was stopped, ignoring I/O errors.

        A rank that handles a stop signal can exit with 0 before it has written its part of a save.
        """
        with absorb("resolve the interrupted saves", OSError):
            if self.leave_reason or self.stop_signal():
                interrupted_save.resolve_open_saves(self._run, self._context.replica, self.number + 1, self.number)
            else:
                interrupted_save.commit_open_saves(self._run, self._context.replica, self.number)
