"""The guardian (``launcher monitor --act``): does what a run needs (`guardian_rules.py`), with the rights of its owner.

What was done is an event, so that another guardian does not do it again.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Iterator

from launcher import mailbox
from launcher.checkpoints.storage.copier import Keeper
from launcher.common.errors import KitError, UsageError
from launcher.common.events import Event, append_events
from launcher.common.files import is_there
from launcher.common.locks import acquire
from launcher.monitor.diagnosis import bad_nodes
from launcher.monitor.exporters.event_commands import AfterCheckpoint
from launcher.monitor.state.event_handlers import Notice
from launcher.monitor.state.group_state import Group
from launcher.monitor.state.guardian_actions import ACTIONS, Action
from launcher.monitor.state.snapshot import Snapshot
from launcher.monitor.watcher import Watcher
from launcher.recovery.guardian_rules import needed
from launcher.recovery.replacements import healthy_peer
from launcher.run import RunDir
from launcher.slurm import Slurm

#: Submits a new task for a replica group of a run from `launcher submit`, given the nodes to exclude.
Renew = Callable[[int, list[str]], None]
#: Seconds for a launcher to respond to a probe. It polls its mailbox once a second.
PROBE_SECONDS = 5.0
#: Seconds for a launcher to submit a replacement task.
RESUBMIT_SECONDS = 30.0


class Guardian:
    def __init__(self, run: RunDir, slurm: Slurm, renew: Renew) -> None:
        self._run = run
        self._slurm = slurm
        self._renew = renew
        self._after_checkpoint = AfterCheckpoint(run)
        self._keeper = Keeper(run)
        self._nodes = bad_nodes.Record(run)
        self._reported_problems: set[str] = set()
        self._next_probe_at = 0.0

    @classmethod
    @contextlib.contextmanager
    def of(cls, run: RunDir, slurm: Slurm, renew: Renew) -> Iterator[Guardian]:
        """The guardian of a run. There is one at a time. ``renew`` gives a replica group a new task."""
        run.path.mkdir(parents=True, exist_ok=True)
        lock = acquire(run.guardian_lock)
        if lock is None:
            raise UsageError(f"another guardian looks after {run.name}: that of its lighthouse")
        with lock:
            guardian = cls(run, slurm, renew)
            yield guardian
            guardian._keeper.finish()

    def tend(self, watcher: Watcher) -> list[Notice]:
        """Do what the run needs now, each thing once."""
        seen = watcher.snapshot()
        notices: list[Notice] = []
        # All monitors read this from the file, also that of this process.
        for problem in self._after_checkpoint.tend(seen.state.saved):
            event = Event(t=round(time.time(), 3), kind="after_checkpoint", replica=None, fields={"problem": problem})
            with contextlib.suppress(OSError):
                append_events(self._run.guardian_events, event)
        with contextlib.suppress(KitError, OSError):  # it looks again
            self._keeper.tend(seen.state.saved)

        with contextlib.suppress(KitError, OSError):
            self._nodes.tend(seen.state)

        actions = list(needed(seen))
        if unreachable := self._probe(seen, [action for action in actions if action.do == "probe"]):
            # Decide the rest after the next poll: a launcher may have reported its exit during the probe.
            return notices + [notice for action in unreachable for notice in self._help(watcher, seen, action)]

        for action in (action for action in actions if action.do != "probe"):
            group = seen.state.groups[action.replica]
            is_due = time.time() - group.start.acted.get(action.do, 0.0) >= ACTIONS[action.do].again_after
            # What Slurm is to do must not rest on an old answer. Then it looks again.
            if is_due and (action.do == "restart" or watcher.confirm()):
                notices += self._help(watcher, seen, action)
        return notices

    def _probe(self, seen: Snapshot, probes: list[Action]) -> list[Action]:
        """Ping the launchers that ``probes`` name, and return the probes that failed.

        The launcher of a healthy group is pinged too. If that fails as well, the shared file system or the
        lighthouse's host is at fault, and the result is discarded.
        """
        peer = healthy_peer(seen)
        if not probes or peer is None or time.time() < self._next_probe_at:
            return []
        replies = {}
        with contextlib.suppress(KitError, OSError):
            replies = mailbox.ask(self._run, {"do": "ping"}, [peer, *(each.replica for each in probes)], PROBE_SECONDS)
        reachable = {replica for replica, reply in replies.items() if reply is not False}
        unreachable = [each for each in probes if each.replica not in reachable] if peer in reachable else []
        self._next_probe_at = 0.0 if unreachable else time.time() + ACTIONS["probe"].again_after
        return unreachable

    def _help(self, watcher: Watcher, seen: Snapshot, action: Action) -> list[Notice]:
        """Do one thing, and note it; or say why that is not possible, once."""
        group = seen.state.groups[action.replica]
        t = round(time.time(), 3)
        try:
            self._do(seen, action, group)
        except (KitError, OSError) as error:
            group.start.acted[action.do] = t
            problem = f"guardian: replica {action.replica} cannot be helped ({action.do}): {error}"
            if problem in self._reported_problems:
                return []
            self._reported_problems.add(problem)
            return [Notice(t, problem)]

        fields = {"attempt": group.attempt, "action": action.do, "why": action.why, "exclude": action.exclude}
        if action.cause:
            fields["cause"] = action.cause.name
        return watcher.note(Event(t=t, kind="action", replica=action.replica, fields=fields))

    def _do(self, seen: Snapshot, action: Action, group: Group) -> None:
        task = next((job.name for job in seen.slurm.jobs if job.task == action.replica), "")
        match action.do:
            case "restart":
                mailbox.restart(self._run.lease(action.replica), group.attempt)
            case "start_now":
                self._slurm.start_now(task, self._nodes_to_exclude(action, group, task))
            case "release":
                self._slurm.release(task)
            case "renew":
                self._submit_task(seen, action, task)
                self._slurm.cancel(task)
            case "replace":
                # Cancelling the old task would start a dependent job too early, or never.
                if self._slurm.awaited("[a-z]+").intersection(self._run.arrays()):
                    raise KitError("another job depends on this run (--dependency), so the group waits for Slurm")
                self._submit_task(seen, action, task)
            case "cancel":
                for job in action.tasks:
                    (self._slurm.cancel_if_pending if job.state == "PENDING" else self._slurm.cancel)(job.name)
            case "requeue":
                self._slurm.requeue(task)
            case "move":
                self._slurm.move(task)

    def _submit_task(self, seen: Snapshot, action: Action, old_task: str) -> None:
        """Submit a new task for a replica group. Raise a KitError if that fails."""
        exclude = sorted({*self._slurm.excluded_nodes(old_task), *action.exclude})
        peer = healthy_peer(seen)
        if peer is None or is_there(self._run.submission):
            self._renew(action.replica, exclude)
            return

        request = {"do": "resubmit", "replica": action.replica, "exclude": exclude}
        reply = mailbox.ask(self._run, request, [peer], RESUBMIT_SECONDS).get(peer)
        if not isinstance(reply, dict) or "error" not in reply:  # older launchers do not support the request
            raise KitError(f"the launcher of replica {peer} did not confirm that it submitted a new task")
        if reply["error"]:
            raise KitError(reply["error"])

    def _nodes_to_exclude(self, action: Action, group: Group, task: str) -> list[str] | None:
        """Nodes on which a task must not start, with those that the owner of the run has left out. None: as before."""
        if not action.exclude and not group.excluded:
            return None
        owners = set(self._slurm.excluded_nodes(task)) - set(group.excluded)
        return sorted(owners | set(action.exclude))
