"""Keep the other replica groups waiting for a heal as long as it makes progress, and back off if heals keep failing.

The other groups wait in the quorum's handshake, an all-reduce with a timeout. While bytes arrive on all of its ranks,
the healing group periodically completes that all-reduce with `STILL_HEALING`. Every group then repeats the handshake,
which restarts its timeout, and records a ``busy`` event, which restarts the guardian's timeouts.
"""

from __future__ import annotations

import contextlib
import http.client
import math
import os
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import torch
from torchft import Manager

from launcher.common.events.event_types import OMITTED, BusyEvent, HealingEvent
from launcher.common.events.launcher_log import read_recent_events
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.exchange.gloo import WatchedGlooGroup
from launcher.train.membership.heal_backoff import HealStreak, streak_from_events
from launcher.train.membership.heal_transport import HealTransport
from launcher.train.quorum.collectives import max_over_ranks, run_or_fail_step
from launcher.train.quorum.manager import read_lighthouse_status
from launcher.train.rank import StopRequest
from launcher.train.runtime.recorder import Recorder

#: Interval at which a healing group reports progress to the other groups.
PROGRESS_INTERVAL_SECONDS = 10.0
#: The monitor shows one in this many progress reports.
REPORTS_PER_NOTICE = 3
#: A progress report has the layout of the handshake, with `STILL_HEALING` where the handshake has 0.
MARKER_INDEX, STILL_HEALING = 2, 2
PROGRESS_REPORT = (0, 0, STILL_HEALING, 0, 0)
#: How long a group that must leave continues to wait for a heal. Its launcher allows twice as long, including the save.
LEAVE_PATIENCE_SECONDS = 120.0
#: Interval at which a group that is backing off checks whether it can stop early.
BACKOFF_POLL_SECONDS = 2.0


class HealWaiter:
    """Runs one rank's part of waiting for heals, both in a healing group and in the groups that wait for it."""

    def __init__(
        self, recorder: Recorder, stop_request: StopRequest, settings: RankSettings, timeout: Callable[[], timedelta]
    ) -> None:
        """Read the failed heals of the group's earlier attempts on rank 0.

        ``timeout`` returns how long to wait for a group that reports no progress.
        """
        self._recorder = recorder
        self._stop_request = stop_request
        self._timeout = timeout
        path = settings.events_file if recorder.rank == 0 and recorder.attempt > 1 else None
        self._streak = streak_from_events(read_recent_events(Path(path)) if path else ())
        self._polled_at: float | None = None
        """Monotonic time of the latest `poll_heal`, or None if this group is not healing."""
        self._reported_at = 0.0
        self._reported_bytes = 0
        self._reports = 0
        self._give_up_at = math.inf
        """Monotonic time after which a group that must leave no longer waits for heals."""

    # -- Waiting for another group ---------------------------------------------------------------

    def exchange_handshake(self, manager: Manager, group: WatchedGlooGroup, values: torch.Tensor) -> torch.Tensor:
        """Return the maximum of ``values`` over all groups, waiting for as long as a healing group reports progress.

        All ranks must call this. It raises `StepFailedError` if a group is lost or silent, or if this group must leave
        and has waited for `LEAVE_PATIENCE_SECONDS`.
        """
        while True:
            result = run_or_fail_step(manager, lambda: self._reduce(group, values.clone()))
            if result[MARKER_INDEX] != STILL_HEALING:
                break
            self._renew_busy()
        if self._streak.tries:  # The group caught up without a heal, from a checkpoint.
            self._streak = HealStreak()
            self._record_streak(ended=True)
        return result

    def _reduce(self, group: WatchedGlooGroup, values: torch.Tensor) -> torch.Tensor:
        """Replace ``values`` with their maximum over all groups, and raise if a heal delays this group's departure."""
        group.allreduce_max(values, self._timeout())
        if values[MARKER_INDEX] == STILL_HEALING and self._stop_request.is_set:
            self._give_up_at = min(self._give_up_at, time.monotonic() + LEAVE_PATIENCE_SECONDS)
            if time.monotonic() >= self._give_up_at:
                raise TimeoutError("stopped waiting for a heal, because this replica group must leave")
        return values

    def _renew_busy(self) -> None:
        """Suspend hang detection for this group until the next progress report is overdue."""
        if self._recorder.rank == 0:
            self._recorder.record(BusyEvent(what="heal", seconds=self._timeout().total_seconds()))

    # -- Healing ---------------------------------------------------------------------------------

    def poll_heal(self, manager: Manager, group: WatchedGlooGroup, transport: HealTransport, is_done: bool) -> None:
        """Report the progress of this group's heal when that is due, or cancel the heal if it failed on any rank.

        All ranks must call this regularly during a heal, and once more when it has ended on all of them.

        Args:
            is_done: Whether this rank's part of the heal has ended.

        Raises:
            RankExit: Earlier heals failed, and the group must restart in order to back off.
        """
        now = time.monotonic()
        is_first_poll = self._polled_at is None
        backoff = math.ceil(self._streak.backoff_seconds(time.time())) if is_first_poll else 0
        if self._polled_at is None:
            self._streak = self._streak.after_start(time.time())
            self._reported_at, self._reported_bytes, self._reports = now, 0, 0
        else:
            self._streak = self._streak.after_stall(now - self._polled_at)
        self._polled_at = now

        download = transport.download
        received = download.received_bytes if download else 0
        any_running, any_failed, any_silent, is_due, backoff = max_over_ranks(
            not is_done,
            manager.errored() is not None,
            not is_done and received in (0, self._reported_bytes),
            now - self._reported_at >= PROGRESS_INTERVAL_SECONDS,
            backoff if self._recorder.rank == 0 else 0,
        )
        if not any_running:
            self._streak = self._streak if any_failed else HealStreak()
            self._polled_at = None
            self._record_streak(ended=True)
            return

        if download and (any_failed or backoff):
            download.cancel()
        if is_first_poll:
            self._record_streak()
        if backoff:
            problem = f"its heals keep failing, so it lets the other groups train for {backoff} s before it rejoins"
            raise RankExit(f"error: this replica group restarts because {problem}", Cause.CRASH)
        if is_due and not (any_failed or any_silent):
            self._reported_at, self._reported_bytes = now, received
            self._report_progress(manager, group, download.fraction if download else 1.0)

    def _report_progress(self, manager: Manager, group: WatchedGlooGroup, fraction: float) -> None:
        """Make the other groups and the guardian wait longer, and report any error to the manager."""
        self._renew_busy()
        self._reports += 1
        self._record_streak(part=OMITTED if self._reports % REPORTS_PER_NOTICE else round(fraction, 3))
        try:
            self._reduce(group, torch.tensor(PROGRESS_REPORT))
        except Exception as error:
            manager.report_error(error)

    def _record_streak(self, *, part: float = OMITTED, ended: bool = OMITTED) -> None:
        """Record a ``healing`` event on rank 0, from which later attempts restore the streak."""
        if self._recorder.rank == 0:
            tries, stalled, retry_at = self._streak.tries, self._streak.stalled, self._streak.retry_at
            self._recorder.record(HealingEvent(tries=tries, stalled=stalled, retry_at=retry_at, part=part, ended=ended))

    # -- Backing off -----------------------------------------------------------------------------

    def back_off(self) -> None:
        """Wait until this group may try to heal again, it must leave, or no other group is left to train.

        All ranks must call this before the manager starts. The lighthouse would otherwise count this group as alive,
        and the other groups could lack the majority that a quorum requires.
        """
        (seconds,) = max_over_ranks(math.ceil(self._streak.backoff_seconds(time.time())))
        if not seconds:
            return
        if self._recorder.rank == 0:
            print(f"{self._streak.tries} heals failed; joining the other replica groups in {seconds} s", flush=True)
            self._recorder.record(BusyEvent(what="backoff", seconds=seconds))

        lighthouse = os.environ["TORCHFT_LIGHTHOUSE"]
        deadline = time.monotonic() + seconds
        is_over = 0
        while not is_over:
            time.sleep(max(0.0, min(BACKOFF_POLL_SECONDS, deadline - time.monotonic())))
            has_no_reason = self._recorder.rank == 0 and (time.monotonic() >= deadline or _is_idle(lighthouse))
            (is_over,) = max_over_ranks(has_no_reason or self._stop_request.is_set)
        # The wait is served, even if it ended early or an earlier node's clock was ahead.
        self._streak = HealStreak(self._streak.tries, self._streak.stalled)
        self._recorder.record(BusyEvent(what=""))


def _is_idle(lighthouse: str) -> bool:
    """Return True if the lighthouse responds and receives no heartbeats. Groups continue to train while it is down."""
    with contextlib.suppress(OSError, http.client.HTTPException):
        return b"[0 heartbeating]" in read_lighthouse_status(lighthouse)
    return False
