"""Keep the state of a run up to date by reading its logs and polling Slurm.

A caller repeats two steps. `Watcher.poll` merges the new events of all logs by time, and applies them to a `RunState`
(`state/event_handlers/`). `Watcher.snapshot` then combines that state with Slurm's status, as the input for the
findings, the screen and the guardian's rules.

A *live* poll expects another poll, so it never waits for Slurm, and holds back what may still change. A *final* poll,
such as that of `launcher status`, waits for Slurm and reports everything.

A *notice* is a line for the user about an event. A *replay* is the state after a run's earlier events, which is
cached so that other watchers need not read all logs again. The guardian updates that cache, or else a launcher does. So
does any watcher that finds it far behind the logs.
"""

from __future__ import annotations

import heapq
import itertools
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from launcher.common.absorbed_errors import absorb, log_absorbed
from launcher.common.errors import KitError
from launcher.common.events import append_events
from launcher.common.events.event_types import Event, FinishedEvent
from launcher.common.logs import logger
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest
from launcher.slurm.commands import Slurm
from launcher.tracking.logs.event_stream import LARGE_RUN_GROUPS, EventSource, RunDirSource
from launcher.tracking.logs.slurm_polling import events_from_status, list_checkpoint_steps, query_cluster_status
from launcher.tracking.logs.standalone_logs import StandaloneLogSource
from launcher.tracking.replay_cache import Replay, claim_stale_cache, load_replay, save_replay
from launcher.tracking.state.event_handlers import MonitorNotice, apply_event
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.late_groups import slowest_step_seconds, update_stalled_groups
from launcher.tracking.state.requeues import should_requeue_task
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from launcher.tracking.state.standalone_jobs import apply_standalone_event
from launcher.tracking.status_poller import LOCAL_POLL_INTERVAL_SECONDS, POLL_INTERVAL_SECONDS, StatusPoller

#: How long an event is buffered, because older events from other files may still arrive.
REORDER_WINDOW_SECONDS = 0.4
#: Time allowed for events to resume after a full disk is freed, or after a disk or machine hung.
CATCH_UP_SECONDS = 30.0
#: How long Slurm or a file may be unavailable before that is reported.
READ_ERROR_GRACE_SECONDS = 60.0
#: Time allowed for the guardian to requeue a failed task.
REQUEUE_GRACE_SECONDS = 30.0
#: A longer gap in this process's activity means that it was suspended, blocked on a disk, or starved of CPU time.
SUSPENSION_THRESHOLD_SECONDS = 10.0
#: Interval at which the guardian updates the replay cache.
CACHE_INTERVAL_SECONDS = 60.0
#: The launchers update a cache that is older than this, because the run then has no working guardian.
STALE_CACHE_SECONDS = 300.0
#: A new watcher updates the cache if this much of the logs is unread, which takes about half a second to replay.
CACHE_BACKLOG_BYTES = 16_000_000
#: From this size on, a message explains the wait.
NOTED_BACKLOG_BYTES = 1_000_000_000
#: Only events of at least this age are applied to the cached state, because NFS can delay a log for a minute.
SETTLE_SECONDS = 120.0


class _BufferedEvent(NamedTuple):
    """An event that has not been applied yet. Entries sort by time, and then by arrival."""

    t: float
    sequence_number: int
    event: Event


ApplyEvent = Callable[[RunState, Event], tuple[RunState, list[MonitorNotice]] | None]
"""Applies an event, and returns the current state with any notices, or None if the event belongs to another job."""


def _apply_run_event(state: RunState, event: Event) -> tuple[RunState, list[MonitorNotice]]:
    return state, apply_event(state, event)


class Watcher:
    """Keeps the state of one run up to date from its logs and background Slurm queries."""

    def __init__(
        self,
        sources: EventSource,
        state: RunState,
        poller: StatusPoller | None = None,
        *,
        event_log: Path | None = None,
        apply: ApplyEvent = _apply_run_event,
    ) -> None:
        """Prepare to apply the events from ``sources`` and ``poller`` to ``state``.

        Args:
            poller: The source of the cluster status. If None, Slurm is not queried.
            event_log: The file to which `record_event` appends events for later readers.
        """
        self.state = state
        self.on_event: Callable[[RunState, Event], None] = lambda state, event: None
        """Called after each event has been applied."""
        self._sources = sources
        self._poller = poller or StatusPoller()
        self._event_log = event_log
        self._apply = apply

        self._reorder_buffer: list[_BufferedEvent] = []
        """A heap, with the oldest event first."""
        self._sequence_numbers = itertools.count()
        self._cached_notices: Sequence[MonitorNotice] = ()
        """The notices of a restored replay, until the first poll returns them."""

        self._was_poll_final = False
        self._unreadable_since: dict[str, float] = {}
        """For each source that was unavailable at the latest poll, the time at which it first failed."""

        self._last_alive = time.time()
        """Time of the latest poll or snapshot."""
        self._resumed_at = -math.inf
        """When this process last resumed from a suspension."""
        self._missed_events_at = -math.inf
        """When this process last resumed from a suspension, or when the disk was last found full."""

    @classmethod
    def for_run(
        cls,
        run: RunDir,
        slurm: Slurm | None = None,
        *,
        use_cache: bool = True,
        event_log: Path | None = None,
        may_act: bool = False,
    ) -> Watcher:
        """Create the watcher of a run that has written its manifest.

        Args:
            slurm: If None, only the logs are read.
            use_cache: Continue from the run's cached replay, and update it if it is far behind. ``on_event`` then
                misses the cached events.
            event_log: The file to which `record_event` appends events for later readers.
            may_act: Bypass the cached Slurm status after a failure, because the caller may act on the status.
        """
        query_status = None if slurm is None else partial(query_cluster_status, run, slurm)
        interval = LOCAL_POLL_INTERVAL_SECONDS if run.is_local else POLL_INTERVAL_SECONDS
        list_steps = partial(list_checkpoint_steps, run)
        poller = StatusPoller(query_status, interval, may_act=may_act, list_checkpoint_steps=list_steps)
        if not use_cache:
            return cls(RunDirSource(run.path), initial_state(run.manifest()), poller, event_log=event_log)

        watcher, source = cls._from_cache(run, poller, event_log)
        backlog = source.count_unread_bytes()
        if backlog > NOTED_BACKLOG_BYTES:
            logger.warning(f"reading {backlog / 1e9:.1f} GB of the logs of {run.name}; later commands will be faster")
        if backlog > CACHE_BACKLOG_BYTES:
            watcher._advance_cache(run, source)
        return watcher

    @classmethod
    def _from_cache(
        cls, run: RunDir, poller: StatusPoller | None = None, event_log: Path | None = None
    ) -> tuple[Watcher, RunDirSource]:
        replay = load_replay(run) or Replay({}, initial_state(run.manifest()), (), ())
        source = RunDirSource(run.path, replay.positions)
        watcher = cls(source, replay.state, poller, event_log=event_log)
        watcher._cached_notices = replay.notices
        for event in replay.pending:
            watcher._buffer_event(event, time.time())
        return watcher, source

    @classmethod
    def for_log_files(cls, lighthouse_log: Path | None, replica_logs: Sequence[Path]) -> Watcher:
        """Create a watcher for the logs of any torchft job, given as files, directories or patterns."""
        logs = StandaloneLogSource(lighthouse_log, replica_logs)
        return cls(
            logs,
            RunState(from_standalone_logs=True),
            apply=lambda state, event: apply_standalone_event(state, event, expects_new_groups=logs.expects_new_groups),
        )

    def __enter__(self) -> Watcher:
        return self

    def __exit__(self, *details: object) -> None:
        self._poller.close()

    # -- Polling -----------------------------------------------------------------------------

    def poll(self, *, final: bool = False) -> list[MonitorNotice]:
        """Apply the new events from the logs and from Slurm, and return their notices."""
        self._was_poll_final = final
        self._detect_suspension()
        notices = self._apply_new_events(final=final)
        notices += self._poll_slurm(wait=final)
        if final and self._has_finished_without_events():
            notices += self._apply_event(FinishedEvent(t=self.state.last_event or time.time()))

        now = time.time()
        unreadable = [*self.read_errors, *self._sources.text_log_errors]
        self._unreadable_since = {name: self._unreadable_since.get(name, now) for name in unreadable}
        update_stalled_groups(self.state, self._last_active_time() if final else now)
        return notices

    def _has_finished_without_events(self) -> bool:
        """Return True if the run is marked as finished, but the event files that show it were deleted."""
        if not self._sources.has_finished or self.live_tasks:
            return False
        # A user's code can fail after its last step, before it has saved the result.
        may_lack_result = self.state.manifest.kind.is_user_code and self.state.fatal_error
        return not (self.state.reached_last_step or may_lack_result)

    def _last_active_time(self) -> float:
        """Return the latest time at which the run is known to be active, so that an old run does not appear stalled.

        Live polls use the clock instead, because Slurm can report the end of a run shortly before the logs do.
        """
        return time.time() if self.live_tasks else self.state.last_event

    def _detect_suspension(self) -> None:
        """Record whether this process has just resumed from a suspension, such as SIGSTOP.

        Its state is then out of date, and the replica groups may have been blocked too, so they must not count as hung.
        """
        now = time.time()
        if now - self._last_alive > SUSPENSION_THRESHOLD_SECONDS:
            self._resumed_at = now
            self._missed_events_at = now
        self._last_alive = now

    def _advance_cache(self, run: RunDir, source: RunDirSource) -> None:
        """Replay the events until `SETTLE_SECONDS` ago, and cache the result. This must precede the first poll."""
        self._cached_notices = self._apply_new_events(final=False, until=time.time() - SETTLE_SECONDS)
        if source.read_errors:
            return
        pending = [entry.event for entry in sorted(self._reorder_buffer)]
        with absorb("update the replay cache", KitError, OSError, TypeError):
            save_replay(run, Replay(source.positions, self.state, self._cached_notices, pending))

    def _apply_new_events(self, *, final: bool, until: float = math.inf) -> list[MonitorNotice]:
        notices = list(self._cached_notices)
        self._cached_notices = ()
        for event in self._read_ordered_events(final=final, until=until):
            notices += self._apply_event(event)
        return notices

    def _read_ordered_events(self, *, final: bool, until: float) -> Iterator[Event]:
        """Yield the events before ``until`` in time order."""
        now = time.time()
        training = None
        if self.is_large_run:  # The text logs of the groups that are training are read less often.
            training = {replica for replica, group in self.state.groups.items() if group.state is GroupState.TRAINING}
        for event in self._sources.read_new_events(final=final, training=training):
            self._buffer_event(event, now)
            yield from self._pop_events_before(min(until, event.t - REORDER_WINDOW_SECONDS))

        if not final:
            until = min(until, now - REORDER_WINDOW_SECONDS)
        yield from self._pop_events_before(until)

    def _buffer_event(self, event: Event, now: float) -> None:
        # Cap the time, so that an event from a clock that runs ahead is not buffered until then.
        entry = _BufferedEvent(min(event.t, now), next(self._sequence_numbers), event)
        heapq.heappush(self._reorder_buffer, entry)

    def _pop_events_before(self, until: float) -> Iterator[Event]:
        while self._reorder_buffer and self._reorder_buffer[0].t < until:
            yield heapq.heappop(self._reorder_buffer).event

    def _poll_slurm(self, *, wait: bool) -> list[MonitorNotice]:
        """Record the changes in Slurm's status as events."""
        status = self._poller.poll(
            self.state,
            wait=wait,
            silence_timeout=self._silence_timeout,
            resumed_at=self._resumed_at,
        )
        if status is None:
            return []
        if status.disk_error:
            self._missed_events_at = time.time()

        notices = []
        for event in events_from_status(self.state, status):
            notices += self.record_event(event)
        return notices

    def _silence_timeout(self) -> float:
        """Return how many seconds without events are normal.

        Two steps are allowed, because a step that was interrupted, for example by a laptop sleeping, finishes late.
        """
        return max(CATCH_UP_SECONDS, 2 * slowest_step_seconds(self.state))

    def confirm_status_or_request_refresh(self) -> bool:
        """Return True if the Slurm status is fresh, or else request a refresh.

        The age of the status is measured at the latest snapshot, or a slow guardian could never act.
        """
        return self._poller.confirm_or_request_refresh(self._last_alive)

    def record_event(self, event: Event) -> list[MonitorNotice]:
        """Store and apply an event that did not come from a file."""
        if self._event_log is not None:
            with absorb("store an event", OSError):  # On a full disk, the event is only applied.
                append_events(self._event_log, event)
        return self._apply_event(event)

    def _apply_event(self, event: Event) -> list[MonitorNotice]:
        """Apply an event. A malformed event must not stop the monitor."""
        try:
            result = self._apply(self.state, event)
        except (TypeError, ValueError, KeyError) as error:  # Its fields do not match their declared types.
            log_absorbed(f"apply a {event.kind} event", error)
            return []
        if result is None:
            return []
        self.state, notices = result
        self._poller.note_event(event)
        self.on_event(self.state, event)
        return notices

    # -- Current state -----------------------------------------------------------------------

    @property
    def read_errors(self) -> dict[str, str]:
        """The latest poll's errors, keyed by path or "Slurm"."""
        errors = dict(self._sources.read_errors)
        is_over = self.state.finished or self.state.cancelled
        if self._poller.status.problem and not is_over:
            errors["Slurm"] = self._poller.status.problem
        return errors

    @property
    def missing_logs(self) -> dict[str, str]:
        """The standalone logs that did not exist at the latest live poll, each with the reason."""
        return self._sources.missing_logs

    @property
    def is_large_run(self) -> bool:
        """Whether the run has so many replica groups that its files should be read less often."""
        return len(self.state.groups) >= LARGE_RUN_GROUPS

    @property
    def has_cancel_marker(self) -> bool:
        """Whether the run was marked as cancelled at the latest poll. W&B's stop button does so without an event."""
        return self._sources.has_cancel_marker

    @property
    def live_tasks(self) -> int | None:
        """The number of active Slurm tasks, or None if it is unknown."""
        if not self._poller.status.queried_at or self._poller.status.problem:
            return None
        return sum(job.is_active for job in self._poller.status.jobs)

    def snapshot(self) -> Snapshot:
        """Return a snapshot of the latest poll. The state is shared, not copied."""
        self._detect_suspension()  # The process may have been suspended since that poll.
        return self.final_snapshot() if self._was_poll_final else self._live_snapshot()

    def _live_snapshot(self) -> Snapshot:
        """Evaluate the run now, allowing for late events and brief lighthouse outages."""
        now = time.time()
        status = self._poller.status
        is_catching_up = now - self._missed_events_at < self._silence_timeout()
        return Snapshot(
            state=self.state,
            now=now,
            wall_time=now,
            slurm=status,
            read_errors=self.read_errors,
            text_log_errors=dict(self._sources.text_log_errors),
            clock_offsets={str(path): seconds for path, seconds in self._sources.clock_offsets.items()},
            lighthouse_error=status.lighthouse_error if self._poller.is_lighthouse_down else "",
            may_lack_events=bool(status.disk_error) or is_catching_up,
        )

    def final_snapshot(self) -> Snapshot:
        """Evaluate the run without grace periods, because no later poll would report the problems."""
        status = self._poller.status
        now = self._last_active_time()
        return replace(
            self._live_snapshot(),
            now=now,
            logs_without_events=self._sources.logs_without_events,
            lighthouse_error=status.lighthouse_error,
            may_lack_events=bool(status.disk_error),
            has_ended=self.live_tasks == 0 and not self._is_requeue_expected(),
        )

    def _is_requeue_expected(self) -> bool:
        """Return True if a task failed so recently that the guardian may still requeue it."""
        for job in self._poller.status.jobs:
            if not should_requeue_task(self.state, job):
                continue
            group = self.state.group(job.task or 0)
            last_seen = max(group.since, group.latest_attempt.last_commit or 0.0)
            if time.time() - last_seen < REQUEUE_GRACE_SECONDS:
                return True
        return False

    def briefly_unreadable_sources(self) -> list[str]:
        """Return the sources whose read errors are not reported yet, because a later poll may succeed."""
        if self._was_poll_final:
            return []
        since = time.time() - READ_ERROR_GRACE_SECONDS
        return [name for name, failed_at in self._unreadable_since.items() if failed_at > since]


def load_run_state(run: RunDir) -> RunState:
    """Replay a run's logs without querying Slurm."""
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        return watcher.state


def update_replay_cache(run: RunDir) -> None:
    """Advance the run's replay cache to `SETTLE_SECONDS` ago.

    This uses a separate watcher, because the guardian's own state also depends on when it polled.
    """
    watcher, source = Watcher._from_cache(run)
    with watcher:
        watcher._advance_cache(run, source)


def maintain_replay_cache(run: RunDir, is_ready: Callable[[], bool], stop: threading.Event) -> None:
    while not stop.wait(CACHE_INTERVAL_SECONDS):
        if is_ready():
            with absorb("update the replay cache", Exception):
                update_replay_cache(run)


def maintain_stale_cache(run: RunDir, stop: threading.Event) -> None:
    """Update the replay cache from a launcher, unless a guardian or another launcher does."""
    maintain_replay_cache(run, partial(claim_stale_cache, run, STALE_CACHE_SECONDS), stop)


def initial_state(manifest: Manifest) -> RunState:
    last_step = manifest.steps
    if last_step and manifest.sync_every > 1:
        last_step = last_step // manifest.sync_every + 1  # The first sync precedes the first step.
    return RunState(target_group_count=manifest.group_size, last_step=last_step, manifest=manifest)
