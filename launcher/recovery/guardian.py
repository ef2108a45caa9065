"""The guardian (``launcher monitor --act``), which performs the actions that `guardian_rules.py` chooses.

It runs with the permissions of the run's owner. Each successful action is recorded as an event, so that a later
guardian does not repeat it.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from launcher import mailbox
from launcher.checkpoints.storage.copier import UploadSupervisor
from launcher.common.errors import KitError, UsageError
from launcher.common.events import Event, append_events
from launcher.common.files import exists_in_listing
from launcher.common.locks import acquire_lock
from launcher.monitor.diagnosis import bad_nodes
from launcher.monitor.exporters.event_commands import AfterCheckpointHook
from launcher.monitor.state.event_handlers import MonitorNotice
from launcher.monitor.state.group_state import GroupStatus
from launcher.monitor.state.guardian_actions import ACTIONS, GuardianAction
from launcher.monitor.state.snapshot import Snapshot
from launcher.monitor.watcher import Watcher
from launcher.recovery.guardian_rules import required_actions
from launcher.recovery.replacements import healthy_peer
from launcher.run import RunDir
from launcher.slurm import Slurm

#: Submits a new task for a replica group of a run from `launcher submit`, given the nodes to exclude.
SubmitTaskCallback = Callable[[int, list[str]], None]
#: Seconds for a launcher to respond to a probe. It polls its mailbox once a second.
PROBE_TIMEOUT_SECONDS = 5.0
#: Seconds for a launcher to submit a replacement task.
RESUBMIT_TIMEOUT_SECONDS = 30.0


class Guardian:
    """Restarts, requeues and replaces the replica groups of one run, and supervises its checkpoint uploads."""

    def __init__(self, run: RunDir, slurm: Slurm, renew: SubmitTaskCallback) -> None:
        """Set up the guardian without taking the run's lock. ``renew`` submits a new task for a replica group."""
        self._run = run
        self._slurm = slurm
        self._renew = renew
        self._after_checkpoint = AfterCheckpointHook(run)
        self._upload_supervisor = UploadSupervisor(run)
        self._node_failure_log = bad_nodes.NodeFailureLog(run)
        self._reported_problems: set[str] = set()
        self._next_probe_at = 0.0

    @classmethod
    @contextlib.contextmanager
    def acquire_for_run(cls, run: RunDir, slurm: Slurm, renew: SubmitTaskCallback) -> Iterator[Guardian]:
        """Yield a guardian while holding the run's guardian lock, or raise UsageError if another guardian holds it.

        The run directory is created if it is missing. On a normal exit only, this waits for the checkpoint uploads.
        ``renew`` submits a new task for a replica group.
        """
        run.path.mkdir(parents=True, exist_ok=True)
        lock = acquire_lock(run.guardian_lock)
        if lock is None:
            raise UsageError(
                f"another guardian is already running for {run.name}, probably with its lighthouse; omit --act"
            )
        with lock:
            guardian = cls(run, slurm, renew)
            yield guardian
            guardian._upload_supervisor.wait_for_uploads()

    def run_once(self, watcher: Watcher) -> list[MonitorNotice]:
        """Start due uploads and checkpoint hooks, perform or defer recovery actions, log bad nodes, and return notices.

        This blocks while it waits for launchers to respond. An action is deferred to a later poll if its retry interval
        has not passed, if a probe has just found an unreachable launcher, or if it needs Slurm and the Slurm status is
        stale.
        """
        snapshot = watcher.snapshot()
        notices: list[MonitorNotice] = []
        # Report these problems through the event file, which all monitors read, including the one in this process.
        for problem in self._after_checkpoint.run_once(snapshot.state.checkpoint_steps):
            event = Event(t=round(time.time(), 3), kind="after_checkpoint", replica=None, fields={"problem": problem})
            with contextlib.suppress(OSError):
                append_events(self._run.guardian_events, event)
        with contextlib.suppress(KitError, OSError):  # Retried on the next poll.
            self._upload_supervisor.start_if_needed(snapshot.state.checkpoint_steps)

        with contextlib.suppress(KitError, OSError):
            self._node_failure_log.run_once(snapshot.state)

        actions = list(required_actions(snapshot))
        if unreachable := self._probe(snapshot, [action for action in actions if action.kind == "probe"]):
            # Decide the rest after the next poll: a launcher may have reported its exit during the probe.
            return notices + [
                notice for action in unreachable for notice in self._execute_and_record(watcher, snapshot, action)
            ]

        for action in (action for action in actions if action.kind != "probe"):
            group = snapshot.state.groups[action.replica]
            is_due = (
                time.time() - group.latest_attempt.action_times.get(action.kind, 0.0)
                >= ACTIONS[action.kind].retry_seconds
            )
            # Slurm actions must not be based on a stale status. If it is stale, the action waits for a later poll.
            if is_due and (action.kind == "restart" or watcher.confirm_status_or_request_refresh()):
                notices += self._execute_and_record(watcher, snapshot, action)
        return notices

    def _probe(self, snapshot: Snapshot, probes: list[GuardianAction]) -> list[GuardianAction]:
        """Ping the launchers of the groups in ``probes``, and return the probes that failed.

        A probe fails if its launcher does not respond or cannot reach the lighthouse. A healthy peer is pinged too. If
        it fails as well, the shared file system or the lighthouse's host is presumed to be at fault, and the result is
        empty.

        The result is also empty, and nothing is sent, if there is no healthy peer or if pings with an empty result were
        sent within the retry interval.
        """
        peer = healthy_peer(snapshot)
        if not probes or peer is None or time.time() < self._next_probe_at:
            return []
        replies = {}
        with contextlib.suppress(KitError, OSError):
            replies = mailbox.query_groups(
                self._run, {"do": "ping"}, [peer, *(each.replica for each in probes)], PROBE_TIMEOUT_SECONDS
            )
        reachable = {replica for replica, reply in replies.items() if reply is not False}
        unreachable = [each for each in probes if each.replica not in reachable] if peer in reachable else []
        self._next_probe_at = 0.0 if unreachable else time.time() + ACTIONS["probe"].retry_seconds
        return unreachable

    def _execute_and_record(self, watcher: Watcher, snapshot: Snapshot, action: GuardianAction) -> list[MonitorNotice]:
        """Perform and record an action, or on failure delay its retry and return a notice once per distinct error."""
        group = snapshot.state.groups[action.replica]
        t = round(time.time(), 3)
        try:
            self._execute(snapshot, action, group)
        except (KitError, OSError) as error:
            group.latest_attempt.action_times[action.kind] = t
            problem = f"guardian: the action for replica {action.replica} failed ({action.kind}): {error}"
            if problem in self._reported_problems:
                return []
            self._reported_problems.add(problem)
            return [MonitorNotice(t, problem)]

        fields = {"attempt": group.attempt, "action": action.kind, "why": action.why, "exclude": action.exclude}
        if action.cause:
            fields["cause"] = action.cause.name
        return watcher.record_event(Event(t=t, kind="action", replica=action.replica, fields=fields))

    def _execute(self, snapshot: Snapshot, action: GuardianAction, group: GroupStatus) -> None:
        """Perform an action through Slurm or a mailbox, but reject a ``replace`` if another job depends on the run.

        A rejection raises KitError, and a failure raises KitError or OSError. A ``probe`` does nothing here, because
        `_probe` has already sent it.
        """
        task = next((job.name for job in snapshot.slurm.jobs if job.task == action.replica), "")
        match action.kind:
            case "restart":
                mailbox.request_restart(self._run.lease_dir(action.replica), group.attempt)
            case "start_now":
                if group.required_nodes:  # The launcher's own request fails if Slurm's accounting is slow.
                    self._slurm.resize(task, group.required_nodes)
                self._slurm.skip_requeue_delay(task, self._nodes_to_exclude(action, group, task))
            case "release":
                self._slurm.release(task)
            case "renew":
                self._submit_task(snapshot, action, task)
                self._slurm.cancel(task)
            case "replace":
                # Cancelling the old task would start a dependent job too early, or never.
                if self._slurm.dependency_job_ids("[a-z]+").intersection(self._run.array_job_ids()):
                    raise KitError("another job depends on this run (--dependency), so the group waits for Slurm")
                self._submit_task(snapshot, action, task)
            case "cancel":
                for job in action.tasks:
                    (self._slurm.cancel_if_pending if job.state == "PENDING" else self._slurm.cancel)(job.name)
            case "requeue":
                self._slurm.requeue(task)
            case "move":
                self._slurm.request_move(task)

    def _submit_task(self, snapshot: Snapshot, action: GuardianAction, old_task: str) -> None:
        """Submit a new task for a group, through a healthy peer's launcher if the run has no saved submission.

        With a saved submission or without a healthy peer, the ``renew`` callback is used. The new task keeps the node
        exclusions of ``old_task``, except that a ``replace`` supersedes the guardian's own. Raises KitError on failure,
        or if the peer does not confirm the submission in time.
        """
        superseded = snapshot.state.groups[action.replica].excluded_nodes if action.kind == "replace" else ()
        exclude = sorted(set(self._slurm.excluded_nodes(old_task)).difference(superseded).union(action.exclude))
        peer = healthy_peer(snapshot)
        if peer is None or exists_in_listing(self._run.submission):
            self._renew(action.replica, exclude)
            return

        request = {"do": "resubmit", "replica": action.replica, "exclude": exclude}
        reply = mailbox.query_groups(self._run, request, [peer], RESUBMIT_TIMEOUT_SECONDS).get(peer)
        if not isinstance(reply, dict) or "error" not in reply:  # older launchers do not support the request
            raise KitError(f"the launcher of replica {peer} did not confirm that it submitted a new task")
        if reply["error"]:
            raise KitError(reply["error"])

    def _nodes_to_exclude(self, action: GuardianAction, group: GroupStatus, task: str) -> list[str] | None:
        """Return the user's exclusions plus the action's, dropping the guardian's old ones, or None to change nothing.

        None means that neither the action nor the group excludes a node, so the task's list stays unchanged.
        """
        if not action.exclude and not group.excluded_nodes:
            return None
        user_excluded = set(self._slurm.excluded_nodes(task)) - set(group.excluded_nodes)
        return sorted(user_excluded | set(action.exclude))
