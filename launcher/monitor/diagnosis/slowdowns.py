"""Whether a run is slower than in its first hour, since when, and why. Pure.

Every rank tells where the time of its steps goes (`launcher/train/step_timer.py`). All replica groups end a step together,
so it takes as long as the slowest of them works, and then as long as the exchange::

    group 0   read, compute │ wait       │ exchange
    group 1   read, compute              │ exchange      (only this one can be to blame)

What comes now and then, such as a save, is no part of that: `SlowSaveDetector` looks at it.
"""

from __future__ import annotations

import math
import statistics
from collections import deque
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

#: Seconds between two moments of a run that are compared: from its first minutes, and after half an hour.
MIN_SAMPLE_INTERVAL_SECONDS, MAX_SAMPLE_INTERVAL_SECONDS = 10.0, 60.0
#: The newest moments, which are judged by those before: at least as many, and an hour at the most.
RECENT_SAMPLES, MAX_BASELINE_SAMPLES = 6, 60
#: What ranks tell first after a change of the quorum may be of steps before it. So many moments may have that.
WARMUP_SAMPLES = 2
#: Much slower is a run by this part, at each of the newest moments. In its first minutes, more is needed.
SLOWDOWN_THRESHOLD = 0.2
#: Seconds of a step that are too few to name somebody.
MIN_STEP_DELAY_SECONDS = 0.05
#: Seconds after which a slowdown is told that hits all replica groups alike. On a shared machine, that comes and goes.
GLOBAL_SLOWDOWN_GRACE_SECONDS = 1800.0
#: A network is to blame if it is so many times slower than those of the others, and than before.
SLOW_NETWORK_FACTOR = 3.0
#: Sets of replica groups whose first hour is remembered. When one is away, the others compute more.
MAX_BASELINES = 8
#: Saves in a row that tell how long they take, how many times longer slow ones take, how many seconds longer at least,
#: and what part of all time they must cost.
SAVE_WINDOW, SLOW_SAVE_FACTOR, MIN_SAVE_DELAY_SECONDS, MIN_SAVE_COST_FRACTION = 3, 2.0, 1.0, 0.05


class StepTimeSample(NamedTuple):
    """What a step of a rank consists of, in seconds, and where it runs."""

    host: str
    read: float
    compute: float
    other: float
    exchange: float
    cpu_wait: float = 0.0
    """For which it wanted to run, and had no processor."""
    send_rate: float = math.nan
    """Bytes per second on its fastest connection to another node. Not a number: it is not known."""
    slowest_sender: str = ""
    """Node of the rank that sends most slowly."""

    @property
    def local_seconds(self) -> float:
        """What the other groups may have to wait for."""
        return self.read + self.compute + self.other

    @classmethod
    def from_event(
        cls, host: str, seconds: Mapping[str, float], delayed: float | None, sends: float | None
    ) -> StepTimeSample:
        read, compute, other, exchange = (float(seconds[part]) for part in ("read", "compute", "other", "exchange"))
        return cls(host, read, compute, other, exchange, delayed or 0.0, sends or math.nan, host)


@dataclass(frozen=True, slots=True)
class TimingSample:
    """What the steps are like at one time, in every replica group; or usually."""

    t: float
    groups: Mapping[int, StepTimeSample]

    @property
    def exchange(self) -> float:
        return statistics.median(work.exchange for work in self.groups.values())

    @property
    def step(self) -> float:
        """Seconds of a step, without those of a save."""
        return max(work.local_seconds for work in self.groups.values()) + self.exchange

    def relative_delay(self, replica: int) -> float:
        """By what part a step is longer because of one group."""
        more = self.groups[replica].local_seconds - statistics.median_low(
            work.local_seconds for work in self.groups.values()
        )
        return more / (self.step - more) if more > MIN_STEP_DELAY_SECONDS else 0.0


class Slowdown(NamedTuple):
    since: float
    part: str
    """What takes longer: ``read``, ``compute``, ``other``, ``exchange`` or ``save``; ``processors``, if it computes for
    longer because other processes have them."""
    before: float
    now: float
    """Seconds of that, in a step. Of a save: in each."""
    relative_increase: float
    """By this part, a step of the run takes longer."""
    replica: int | None = None
    """The group to blame. None: all alike, or it is unknown."""
    host: str = ""


def slowest_rank(works: Iterable[StepTimeSample]) -> StepTimeSample:
    """The rank for which the others of its group wait. They take that for computing."""
    ranks = list(works)
    held_up = max(ranks, key=lambda work: (work.read + work.cpu_wait, work.local_seconds))
    sender = min(ranks, key=lambda work: math.inf if math.isnan(work.send_rate) else work.send_rate)
    return held_up._replace(send_rate=sender.send_rate, slowest_sender=sender.host)


def median_sample(moments: Sequence[TimingSample]) -> TimingSample:
    """What is usual in these moments, which have the same replica groups."""
    newest = moments[-1]
    return TimingSample(
        newest.t, {replica: _median_timing([each.groups[replica] for each in moments]) for replica in newest.groups}
    )


def _median_timing(works: Sequence[StepTimeSample]) -> StepTimeSample:
    _, *columns, speeds, _ = zip(*works, strict=True)
    known = [speed for speed in speeds if not math.isnan(speed)]
    sends = statistics.median(known) if known else math.nan
    read, compute, other, exchange, delayed = map(statistics.median, columns)
    return StepTimeSample(works[-1].host, read, compute, other, exchange, delayed, sends, works[-1].slowest_sender)


def _percentile_90(values: Iterable[float]) -> float:
    """One of ten is higher."""
    ordered = sorted(values)
    return ordered[(len(ordered) - 1) * 9 // 10]


def candidate_slowdowns(
    first_hour: Sequence[TimingSample], judged: Sequence[TimingSample]
) -> Iterator[tuple[Slowdown, list[float]]]:
    """What may have made a run slower, the clearest case first: that, and by what part it did so at each moment."""
    before, now = median_sample(first_hour), median_sample(judged)
    slower = now.step / (before.step or now.step or 1.0) - 1

    slowest = max(now.groups, key=lambda replica: now.groups[replica].local_seconds)
    part, seconds_before, seconds = _largest_increase(before.groups[slowest], now.groups[slowest])
    one = Slowdown(0.0, part, seconds_before, seconds, slower, slowest, now.groups[slowest].host)
    limit = _percentile_90(moment.relative_delay(slowest) for moment in first_hour)
    yield one, [moment.relative_delay(slowest) - limit for moment in judged]

    exchange = Slowdown(0.0, "exchange", before.exchange, now.exchange, slower)
    if (thin := _find_slow_sender(before, now)) is not None:
        thin_one = exchange._replace(replica=thin, host=now.groups[thin].slowest_sender)
        yield thin_one, [(moment.exchange - before.exchange) / (before.step or 1.0) for moment in judged]

    # It hits all alike.
    is_exchange = now.exchange - before.exchange > seconds - seconds_before
    everyone = exchange if is_exchange else one._replace(replica=None, host="")
    limit = max(_percentile_90(moment.step for moment in first_hour), before.step + MIN_STEP_DELAY_SECONDS)
    yield everyone, [moment.step / limit - 1 for moment in judged]


def _largest_increase(before: StepTimeSample, now: StepTimeSample) -> tuple[str, float, float]:
    """Which part of a group's work takes longer, and how long it took before and takes now."""
    part = max(("read", "compute", "other"), key=lambda part: getattr(now, part) - getattr(before, part))
    usual_seconds, seconds = getattr(before, part), getattr(now, part)
    is_delayed = part == "compute" and now.cpu_wait - before.cpu_wait > (seconds - usual_seconds) / 3
    return "processors" if is_delayed else part, usual_seconds, seconds


def _find_slow_sender(before: TimingSample, now: TimingSample) -> int | None:
    """The group that sends much more slowly than the others, and than before. None: there is none."""
    sends = {replica: work.send_rate for replica, work in now.groups.items() if not math.isnan(work.send_rate)}
    if len(sends) < 2:
        return None
    slowest = min(sends, key=lambda replica: sends[replica])
    others = statistics.median(speed for replica, speed in sends.items() if replica != slowest)
    return slowest if SLOW_NETWORK_FACTOR * sends[slowest] < min(others, before.groups[slowest].send_rate) else None


@dataclass(slots=True)
class SlowSaveDetector:
    """How long it takes to save the state. The replica groups wait for that."""

    baseline_seconds: float = math.inf
    """Seconds: the longest of the best three in a row."""
    newest: deque[tuple[float, float]] = field(default_factory=lambda: deque(maxlen=SAVE_WINDOW + 1))
    """When they began, and how many seconds they took."""

    def record_save(self, t: float, seconds: float, replica: int, host: str) -> Slowdown | None:
        """One more save. Returns whether the newest ones are slow."""
        self.newest.append((t, seconds))
        took = [seconds for _, seconds in self.newest][-SAVE_WINDOW:]
        before = self.baseline_seconds
        if len(took) == SAVE_WINDOW:
            self.baseline_seconds = min(before, max(took))
        if len(self.newest) <= SAVE_WINDOW or min(took) < max(
            SLOW_SAVE_FACTOR * before, before + MIN_SAVE_DELAY_SECONDS
        ):
            return None

        usual = statistics.median(took)
        cost = SAVE_WINDOW * (usual - before)
        elapsed = t + seconds - self.newest[0][0]
        if elapsed <= 0 or cost < MIN_SAVE_COST_FRACTION * elapsed:
            return None
        return Slowdown(self.newest[1][0], "save", before, usual, cost / elapsed, replica, host)


@dataclass(slots=True)
class SlowdownDetector:
    """Compares a run with its own first hour. What it remembers does not grow with the run."""

    step_slowdown: Slowdown | None = None
    """What has changed in each step."""
    save_slowdown: Slowdown | None = None
    saves: SlowSaveDetector = field(default_factory=SlowSaveDetector)

    _members: frozenset[int] = frozenset()
    _started_at: float = -math.inf
    """When these groups have begun to train together."""
    _next_sample_at: float = -math.inf
    """When the next moment is to be remembered."""
    _warmup_remaining: int = WARMUP_SAMPLES
    """First moments of the quorum that do not count yet."""
    _reports: dict[int, dict[int, StepTimeSample]] = field(default_factory=dict)
    """Newest measurement of each rank since the newest moment, by group and rank."""
    _recent_samples: deque[TimingSample] = field(default_factory=lambda: deque(maxlen=RECENT_SAMPLES))
    """They may be slow."""
    _baselines: dict[frozenset[int], list[TimingSample]] = field(default_factory=dict)
    """Of each set of replica groups, the one that has trained last at the end."""

    def has_baseline(self, part: str) -> bool:
        """Whether there is a baseline for this part yet."""
        if part == "save":
            return self.saves.baseline_seconds < math.inf
        return len(self._baselines.get(self._members, ())) >= RECENT_SAMPLES

    def reportable_slowdowns(self, now: float) -> list[Slowdown]:
        slowdowns = [each for each in (self.step_slowdown, self.save_slowdown) if each is not None]
        return [
            each for each in slowdowns if each.replica is not None or now - each.since > GLOBAL_SLOWDOWN_GRACE_SECONDS
        ]

    def record_save(self, t: float, seconds: float, replica: int, host: str) -> None:
        self.save_slowdown = self.saves.record_save(t, seconds, replica, host)

    def record_timing(self, t: float, replica: int, rank: int, work: StepTimeSample, members: Iterable[int]) -> None:
        """Take in what a rank has measured in its newest steps, together with these replica groups."""
        now = frozenset(members)
        if now != self._members:  # only what the same replica groups do can be compared
            self._members = now
            self._reports = {}
            self._recent_samples.clear()
            self._warmup_remaining = WARMUP_SAMPLES
            self.step_slowdown = None

        self._reports.setdefault(replica, {})[rank] = work
        if t < self._next_sample_at or not now or not now <= self._reports.keys():
            return
        moment = TimingSample(t, {member: slowest_rank(self._reports[member].values()) for member in now})
        self._reports = {}
        if self._warmup_remaining:
            self._warmup_remaining -= 1
            self._started_at = t
        else:
            self._add_sample(moment)
        self._next_sample_at = t + self._sample_interval(t)

    def _sample_interval(self, t: float) -> float:
        """Seconds between two moments. They grow with the run."""
        return min(max(MIN_SAMPLE_INTERVAL_SECONDS, (t - self._started_at) / 24), MAX_SAMPLE_INTERVAL_SECONDS)

    def _add_sample(self, newest: TimingSample) -> None:
        first_hour = self._baselines.pop(self._members, [])
        self._baselines[self._members] = first_hour
        for oldest in list(self._baselines)[:-MAX_BASELINES]:
            del self._baselines[oldest]

        may_be_usual = self.step_slowdown is None or self.step_slowdown.replica is None
        if len(self._recent_samples) == RECENT_SAMPLES and len(first_hour) < MAX_BASELINE_SAMPLES and may_be_usual:
            first_hour.append(self._recent_samples[0])
        self._recent_samples.append(newest)
        if len(first_hour) >= RECENT_SAMPLES and len(self._recent_samples) == RECENT_SAMPLES:
            self.step_slowdown = self._detect_slowdown(first_hour)
            if self.step_slowdown is None and not may_be_usual:
                self._recent_samples.clear()  # what was slow must not become usual

    def _detect_slowdown(self, first_hour: Sequence[TimingSample]) -> Slowdown | None:
        """What has changed, if that lasts."""
        before = self.step_slowdown
        needed = SLOWDOWN_THRESHOLD * math.cbrt(
            MAX_SAMPLE_INTERVAL_SECONDS / self._sample_interval(self._recent_samples[-1].t)
        )
        for slowdown, slower in candidate_slowdowns(first_hour, self._recent_samples):
            is_known = before is not None and (before.part, before.replica) == (slowdown.part, slowdown.replica)
            goes_on = is_known and slowdown.replica is not None and statistics.median(slower) > SLOWDOWN_THRESHOLD / 2
            if min(slower) > needed or goes_on:
                return slowdown._replace(since=before.since if before and is_known else self._recent_samples[0].t)
        return None
