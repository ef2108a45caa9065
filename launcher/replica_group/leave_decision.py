"""Decide whether a replica group leaves its nodes, and how long its ranks may take. All functions are pure.

Signal handlers and threads only append requests, so the decision never sees a partial change. If several requests
apply, the most urgent one decides: a stop signal, then a cancellation, a move and the time limit.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass
from signal import SIGTERM, Signals

from launcher.common.protocol.exit_causes import CANCELLED_REASON, MOVES, TIME_IS_UP
from launcher.common.protocol.leave_order import leave_delay_fraction

#: Time for the ranks to exit after SIGTERM. Slurm kills them after KillWait, which is 30 s by default.
SIGTERM_GRACE_SECONDS = 20.0
#: Minimum time for the ranks to finish their step and exit when Slurm is not about to kill them. The last group to
#: leave also saves a checkpoint.
LEAVE_TIMEOUT_SECONDS = 240.0
#: Time for the built-in trainer to exit when the run is cancelled. The checkpoint may be large, and nothing is waiting
#: for the node.
CANCEL_TIMEOUT_SECONDS = 3700.0
#: Index of the replica group that leaves last before a time limit. A group that trains alone uses the same schedule,
#: because no other group holds its state.
LAST_TO_LEAVE = 1


@dataclass(frozen=True)
class Stop:
    """A signal requested the task's exit."""

    signal: Signals | None
    """The signal, or None to withdraw the earlier ones."""


@dataclass(frozen=True)
class ScancelNotice:
    """`scancel` is about to stop the task. The ranks leave first, as they would after SIGTERM."""


@dataclass(frozen=True)
class Cancellation:
    """The user cancelled the run."""


@dataclass(frozen=True)
class Move:
    """The group must vacate its nodes, for example for another job or an operator."""


@dataclass(frozen=True, kw_only=True)
class Departure:
    """A time limit or the end of a reservation is near."""

    leave_at: float
    """The monotonic time of the group's turn, or infinity if the group stays."""
    limit_at: float = math.inf
    """The Unix time of the task's own time limit, if a query returned it."""
    reservation: str = ""
    """The name of the reservation that ends."""


Request = Stop | ScancelNotice | Cancellation | Move | Departure


@dataclass(frozen=True, kw_only=True)
class LeaveTiming:
    """The settings that determine when a group leaves, and how long it may take."""

    slot: int
    """The group's index, or `LAST_TO_LEAVE` if it trains alone."""
    notice: float
    """Seconds before the time limit at which the first groups leave."""
    cancel_timeout: float


def choose_reason(requests: Sequence[Request], now: float) -> str:
    """Return why the ranks must stop at the monotonic time ``now``, or ""."""
    if signal := find_stop_signal(requests):
        return signal.name
    if Cancellation() in requests:
        return CANCELLED_REASON
    if Move() in requests:
        return MOVES
    return TIME_IS_UP if now > earliest_departure(requests) else ""


def choose_timeout(requests: Sequence[Request], timing: LeaveTiming, now: float) -> float:
    """Return how many seconds the ranks have to exit before they are killed."""
    if find_stop_signal(requests):
        return SIGTERM_GRACE_SECONDS
    if Cancellation() in requests:
        return timing.cancel_timeout
    is_time_up = choose_reason(requests, now) == TIME_IS_UP
    slot = timing.slot if is_time_up else LAST_TO_LEAVE
    return max(LEAVE_TIMEOUT_SECONDS, seconds_after_turn(slot, timing.notice))


def find_stop_signal(requests: Sequence[Request]) -> Signals | None:
    """Return the latest signal that requested the task's exit. An announced `scancel` counts as SIGTERM."""
    if awaits_scancel(requests):
        return SIGTERM
    signals = [request.signal for request in requests if isinstance(request, Stop)]
    return signals[-1] if signals else None


def awaits_scancel(requests: Sequence[Request]) -> bool:
    was_signaled = any(isinstance(request, Stop) for request in requests)
    return ScancelNotice() in requests and not was_signaled


def earliest_departure(requests: Sequence[Request]) -> float:
    return min((departure.leave_at for departure in _departures(requests)), default=math.inf)


def find_ending_reservation(requests: Sequence[Request]) -> str:
    return next((departure.reservation for departure in _departures(requests) if departure.reservation), "")


def choose_turn(timing: LeaveTiming, remaining: float, started_at: float, now: float) -> float:
    """Return the monotonic time at which the group leaves before a time limit in ``remaining`` seconds.

    The result is infinity if the task has run for no longer than the notice, which is too short for a requeue.
    """
    is_limit_short = now - started_at <= timing.notice
    return math.inf if is_limit_short else now + seconds_before_turn(timing.slot, remaining)


def seconds_before_turn(slot: int, notice: float) -> float:
    return notice * leave_delay_fraction(slot)


def seconds_after_turn(slot: int, notice: float) -> float:
    return notice * (1 - leave_delay_fraction(slot))


def suggests_preemption(requests: Sequence[Request], timing: LeaveTiming, end: float | None, now: float) -> bool:
    """Return whether SIGUSR2 announced a preemption, given the task's ``end`` and ``now`` as Unix times."""
    if end is None:
        return True
    is_end_near = end - now < timing.notice / 2
    was_signal_only_late = any(abs(end - departure.limit_at) < 1 for departure in _departures(requests))
    return is_end_near and not was_signal_only_late


def _departures(requests: Sequence[Request]) -> list[Departure]:
    return [request for request in requests if isinstance(request, Departure)]
