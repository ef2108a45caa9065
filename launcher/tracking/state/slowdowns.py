"""Detect that a run is slower than in its first hour, and find the onset and cause. This module does no I/O.

Every rank reports a breakdown of its step time (`launcher/train/metrics/step_timer.py`). All replica groups finish a
step together, so a step takes the slowest group's local work plus the gradient exchange::

    group 0   read, compute │ wait       │ exchange
    group 1   read, compute              │ exchange      (only this group can be the cause)

Checkpoint saves are not part of every step, so `SlowSaveDetector` tracks them separately.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

#: Sampling interval at the start of a run, and the limit to which it grows within half an hour.
MIN_SAMPLE_INTERVAL_SECONDS = 10.0
MAX_SAMPLE_INTERVAL_SECONDS = 60.0
#: Number of recent samples that are compared with the baseline, which must contain at least as many.
RECENT_SAMPLES = 6
#: The baseline's maximum size, which is about an hour.
MAX_BASELINE_SAMPLES = 60
#: Samples to discard after the quorum changes, because they may cover steps from before the change.
WARMUP_SAMPLES = 2
#: Relative increase in step time that every recent sample must exceed. It is scaled up early in a run.
SLOWDOWN_THRESHOLD = 0.2
#: Per-step delays up to this many seconds are ignored.
MIN_STEP_DELAY_SECONDS = 0.05
#: How long a slowdown of all replica groups must last to be reported. On shared machines, such slowdowns are often
#: brief.
GLOBAL_SLOWDOWN_GRACE_SECONDS = 1800.0
#: A group's network is slow if it sends this many times more slowly than both the other groups and its own baseline.
SLOW_NETWORK_FACTOR = 3.0
#: Number of baselines kept. Each set of replica groups has one, because the others compute more while one is missing.
MAX_BASELINES = 8
#: Saves are slow if `SAVE_WINDOW` consecutive saves each exceed the baseline by both the factor and the delay, and the
#: extra time is at least the given fraction of the elapsed time.
SAVE_WINDOW = 3
SLOW_SAVE_FACTOR = 2.0
MIN_SAVE_DELAY_SECONDS = 1.0
MIN_SAVE_COST_FRACTION = 0.05


class StepTimeSample(NamedTuple):
    """One rank's step time breakdown in seconds, and the rank's host."""

    host: str
    read: float
    compute: float
    other: float
    exchange: float
    cpu_wait: float = 0.0
    """Time during which the rank was runnable but had no CPU."""
    send_rate: float = math.nan
    """Bytes per second on the rank's fastest connection to another node, or NaN if unknown."""
    slowest_sender: str = ""
    """Host of the rank with the lowest send rate."""

    @property
    def local_seconds(self) -> float:
        """Time spent on local work, which the other groups may have to wait for."""
        return self.read + self.compute + self.other

    @classmethod
    def from_event(
        cls, host: str, seconds: Mapping[str, float], delayed: float | None, sends: float | None
    ) -> StepTimeSample:
        """Build a sample from the fields of a ``weights`` event."""
        return cls(
            host=host,
            read=float(seconds["read"]),
            compute=float(seconds["compute"]),
            other=float(seconds["other"]),
            exchange=float(seconds["exchange"]),
            cpu_wait=delayed or 0.0,
            send_rate=sends or math.nan,
            slowest_sender=host,
        )


@dataclass(frozen=True, slots=True)
class TimingSample:
    """The step timings of all replica groups at one time, or their medians over several samples."""

    t: float
    groups: Mapping[int, StepTimeSample]

    @property
    def exchange(self) -> float:
        """The median gradient exchange time in seconds."""
        return statistics.median(timing.exchange for timing in self.groups.values())

    @property
    def step(self) -> float:
        """The step time in seconds, without saves."""
        return max(timing.local_seconds for timing in self.groups.values()) + self.exchange

    def relative_delay(self, replica: int) -> float:
        """Return the fraction by which a slower-than-median group lengthens the step."""
        median = statistics.median_low(timing.local_seconds for timing in self.groups.values())
        extra = self.groups[replica].local_seconds - median
        return extra / (self.step - extra) if extra > MIN_STEP_DELAY_SECONDS else 0.0


class Slowdown(NamedTuple):
    """A slowdown of the run: its start time, slow phase, size and, if known, the responsible group."""

    since: float
    part: str
    """The slow phase: ``read``, ``compute``, ``other``, ``exchange`` or ``save``.

    The value ``processors`` means that computing is slow because other processes occupy the CPUs.
    """
    before: float
    now: float
    """Current duration of the phase in seconds, per step or per save. ``before`` is the baseline duration."""
    relative_increase: float
    """Fraction by which the run's steps have become longer."""
    replica: int | None = None
    """The group that causes the slowdown, or None if all groups are affected or the source is unknown."""
    host: str = ""


def slowest_rank_timing(timings: Iterable[StepTimeSample]) -> StepTimeSample:
    """Return the slowest rank's timing, with the group's lowest send rate.

    The other ranks measure their wait for that rank as compute time, so their timings would hide the cause.
    """
    ranks = list(timings)
    slowest = max(ranks, key=lambda timing: (timing.read + timing.cpu_wait, timing.local_seconds))
    sender = min(ranks, key=lambda timing: math.inf if math.isnan(timing.send_rate) else timing.send_rate)
    return slowest._replace(send_rate=sender.send_rate, slowest_sender=sender.host)


def median_sample(samples: Sequence[TimingSample]) -> TimingSample:
    """Return the per-group medians of samples that all cover the same replica groups."""
    latest = samples[-1]
    medians = {}
    for replica in latest.groups:
        medians[replica] = _median_timing([sample.groups[replica] for sample in samples])
    return TimingSample(latest.t, medians)


def _median_timing(timings: Sequence[StepTimeSample]) -> StepTimeSample:
    send_rates = [timing.send_rate for timing in timings if not math.isnan(timing.send_rate)]
    return timings[-1]._replace(
        read=statistics.median(timing.read for timing in timings),
        compute=statistics.median(timing.compute for timing in timings),
        other=statistics.median(timing.other for timing in timings),
        exchange=statistics.median(timing.exchange for timing in timings),
        cpu_wait=statistics.median(timing.cpu_wait for timing in timings),
        send_rate=statistics.median(send_rates) if send_rates else math.nan,
    )


def _percentile_90(values: Iterable[float]) -> float:
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) * 9 // 10]


def candidate_slowdowns(
    baseline: Sequence[TimingSample], recent: Sequence[TimingSample]
) -> Iterator[tuple[Slowdown, list[float]]]:
    """Yield each possible cause, with its relative slowdown in every recent sample.

    The most specific cause comes first. Causes are yielded even if nothing is slow, so the caller must apply a
    threshold. The caller must also set ``since``.
    """
    before = median_sample(baseline)
    now = median_sample(recent)
    slower = now.step / (before.step or now.step or 1.0) - 1

    slowest = max(now.groups, key=lambda replica: now.groups[replica].local_seconds)
    part, seconds_before, seconds = _largest_increase(before.groups[slowest], now.groups[slowest])
    single_group = Slowdown(0.0, part, seconds_before, seconds, slower, slowest, now.groups[slowest].host)
    limit = _percentile_90(sample.relative_delay(slowest) for sample in baseline)
    yield single_group, [sample.relative_delay(slowest) - limit for sample in recent]

    exchange = Slowdown(0.0, "exchange", before.exchange, now.exchange, slower)
    slow_sender = _find_slow_sender(before, now)
    if slow_sender is not None:
        slow_network = exchange._replace(replica=slow_sender, host=now.groups[slow_sender].slowest_sender)
        yield slow_network, [(sample.exchange - before.exchange) / (before.step or 1.0) for sample in recent]

    # No single group stands out.
    is_exchange = now.exchange - before.exchange > seconds - seconds_before
    all_groups = exchange if is_exchange else single_group._replace(replica=None, host="")
    limit = max(_percentile_90(sample.step for sample in baseline), before.step + MIN_STEP_DELAY_SECONDS)
    yield all_groups, [sample.step / limit - 1 for sample in recent]


def _largest_increase(before: StepTimeSample, now: StepTimeSample) -> tuple[str, float, float]:
    """Return the local phase that grew most, with its old and new seconds."""
    part = max(("read", "compute", "other"), key=lambda part: getattr(now, part) - getattr(before, part))
    baseline_seconds = getattr(before, part)
    seconds = getattr(now, part)
    waits_for_cpus = now.cpu_wait - before.cpu_wait > (seconds - baseline_seconds) / 3
    if part == "compute" and waits_for_cpus:
        part = "processors"
    return part, baseline_seconds, seconds


def _find_slow_sender(before: TimingSample, now: TimingSample) -> int | None:
    """Return the group whose network has become much slower, or None."""
    sends = {replica: timing.send_rate for replica, timing in now.groups.items() if not math.isnan(timing.send_rate)}
    if len(sends) < 2:
        return None
    slowest = min(sends, key=lambda replica: sends[replica])
    others = statistics.median(speed for replica, speed in sends.items() if replica != slowest)
    normal_rate = min(others, before.groups[slowest].send_rate)
    is_slow = SLOW_NETWORK_FACTOR * sends[slowest] < normal_rate
    return slowest if is_slow else None


@dataclass(slots=True)
class SlowSaveDetector:
    """Detects that checkpoint saves, which block the replica groups, have become slower."""

    baseline_seconds: float = math.inf
    """The lowest maximum duration of any `SAVE_WINDOW` consecutive saves so far."""
    recent_saves: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAVE_WINDOW + 1))
    """Start time and duration in seconds of the latest saves."""

    def record_save(self, t: float, seconds: float, replica: int, host: str) -> Slowdown | None:
        """Record a save, and return a `Slowdown` if the latest saves were slow."""
        self.recent_saves.append((t, seconds))
        durations = [seconds for _, seconds in self.recent_saves][-SAVE_WINDOW:]
        before = self.baseline_seconds
        if len(durations) == SAVE_WINDOW:
            self.baseline_seconds = min(before, max(durations))
        has_enough_saves = len(self.recent_saves) > SAVE_WINDOW
        slow_seconds = max(SLOW_SAVE_FACTOR * before, before + MIN_SAVE_DELAY_SECONDS)
        if not has_enough_saves or min(durations) < slow_seconds:
            return None

        median_seconds = statistics.median(durations)
        cost = SAVE_WINDOW * (median_seconds - before)
        elapsed = t + seconds - self.recent_saves[0][0]
        if elapsed <= 0 or cost < MIN_SAVE_COST_FRACTION * elapsed:
            return None
        return Slowdown(self.recent_saves[1][0], "save", before, median_seconds, cost / elapsed, replica, host)


@dataclass(slots=True)
class SlowdownDetector:
    """Detects steps and checkpoint saves that are slower than earlier in the run, and finds the phase and group."""

    step_slowdown: Slowdown | None = None
    """The current slowdown of ordinary steps, if any."""
    save_slowdown: Slowdown | None = None
    saves: SlowSaveDetector = field(default_factory=SlowSaveDetector)

    _members: frozenset[int] = frozenset()
    _started_at: float = -math.inf
    """When the current set of groups started training together."""
    _next_sample_at: float = -math.inf
    """Earliest time for the next sample."""
    _warmup_remaining: int = WARMUP_SAMPLES
    """Number of samples still to be discarded after a quorum change."""
    _reports: dict[int, dict[int, StepTimeSample]] = field(default_factory=dict)
    """Latest timing of each rank since the previous sample, by group and rank."""
    _recent_samples: deque[TimingSample] = field(default_factory=lambda: deque(maxlen=RECENT_SAMPLES))
    """The samples under evaluation, which are not part of the baseline yet."""
    _baselines: dict[frozenset[int], list[TimingSample]] = field(default_factory=dict)
    """Baseline samples for each set of replica groups, with the most recently used set last."""

    def has_baseline(self, part: str) -> bool:
        if part == "save":
            return self.saves.baseline_seconds < math.inf
        return len(self._baselines.get(self._members, ())) >= RECENT_SAMPLES

    def reportable_slowdowns(self, now: float) -> list[Slowdown]:
        reportable = []
        for slowdown in (self.step_slowdown, self.save_slowdown):
            if slowdown is None:
                continue
            has_lasted = now - slowdown.since > GLOBAL_SLOWDOWN_GRACE_SECONDS
            if slowdown.replica is not None or has_lasted:
                reportable.append(slowdown)
        return reportable

    def record_save(self, t: float, seconds: float, replica: int, host: str) -> None:
        self.save_slowdown = self.saves.record_save(t, seconds, replica, host)

    def record_timing(self, t: float, replica: int, rank: int, timing: StepTimeSample, members: Iterable[int]) -> None:
        """Record a rank's timing, and periodically update `step_slowdown`.

        ``members`` are the replica groups that currently train together.
        """
        current_members = frozenset(members)
        if current_members != self._members:  # Timings are comparable only within the same set of groups.
            self._members = current_members
            self._reports = {}
            self._recent_samples.clear()
            self._warmup_remaining = WARMUP_SAMPLES
            self.step_slowdown = None

        self._reports.setdefault(replica, {})[rank] = timing
        if t < self._next_sample_at:
            return
        all_have_reported = bool(current_members) and current_members <= self._reports.keys()
        if not all_have_reported:
            return
        timings = {member: slowest_rank_timing(self._reports[member].values()) for member in current_members}
        sample = TimingSample(t, timings)
        self._reports = {}
        if self._warmup_remaining:
            self._warmup_remaining -= 1
            self._started_at = t
        else:
            self._add_sample(sample)
        # Timings may arrive only once per interval, so waiting for them must not delay the later samples too.
        interval = self._sample_interval(t)
        is_on_schedule = t - self._next_sample_at < interval
        self._next_sample_at = (self._next_sample_at if is_on_schedule else t) + interval

    def _sample_interval(self, t: float) -> float:
        """Return the sampling interval, which grows while the groups train together."""
        return min(max(MIN_SAMPLE_INTERVAL_SECONDS, (t - self._started_at) / 24), MAX_SAMPLE_INTERVAL_SECONDS)

    def _add_sample(self, latest: TimingSample) -> None:
        """Add a sample, and update the baseline and `step_slowdown`."""
        baseline = self._select_baseline()
        had_slow_group = self.step_slowdown is not None and self.step_slowdown.replica is not None
        may_extend_baseline = len(baseline) < MAX_BASELINE_SAMPLES and not had_slow_group
        if len(self._recent_samples) == RECENT_SAMPLES and may_extend_baseline:
            baseline.append(self._recent_samples[0])
        self._recent_samples.append(latest)

        has_enough_samples = len(baseline) >= RECENT_SAMPLES and len(self._recent_samples) == RECENT_SAMPLES
        if not has_enough_samples:
            return
        self.step_slowdown = self._detect_slowdown(baseline)
        if had_slow_group and self.step_slowdown is None:
            self._recent_samples.clear()  # Keep the slow samples out of the baseline.

    def _select_baseline(self) -> list[TimingSample]:
        """Return the current groups' baseline, and evict the least recently used ones."""
        baseline = self._baselines.pop(self._members, [])
        self._baselines[self._members] = baseline
        for oldest in list(self._baselines)[:-MAX_BASELINES]:
            del self._baselines[oldest]
        return baseline

    def _detect_slowdown(self, baseline: Sequence[TimingSample]) -> Slowdown | None:
        """Return the most specific slowdown that the recent samples show."""
        before = self.step_slowdown
        interval = self._sample_interval(self._recent_samples[-1].t)
        needed = SLOWDOWN_THRESHOLD * math.cbrt(MAX_SAMPLE_INTERVAL_SECONDS / interval)
        for slowdown, slower in candidate_slowdowns(baseline, self._recent_samples):
            is_known = before is not None and (before.part, before.replica) == (slowdown.part, slowdown.replica)
            persists = is_known and slowdown.replica is not None and statistics.median(slower) > SLOWDOWN_THRESHOLD / 2
            if min(slower) > needed or persists:
                since = before.since if before and is_known else self._recent_samples[0].t
                return slowdown._replace(since=since)
        return None
