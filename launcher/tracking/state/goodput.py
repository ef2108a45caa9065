"""Measure goodput: the time that a run's new steps would take in the healthy run, divided by its wall time.

Every second since the first launch is booked exactly once, so the useful time and the losses add up to the wall time.
Each commit closes an interval. The run's incidents determine which losses that interval is booked to, and are charged
with the interval. An incident costs its pauses and repeated steps, and the extra time of the steps that it slowed.
"""

from __future__ import annotations

import enum
import math
from collections import Counter, deque
from collections.abc import Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.tracking.state.incidents import Incident

#: Resolution of the histogram of step times.
BINS_PER_DOUBLING = 4
#: A step that takes more than about twice the median is a pause, and does not count toward the healthy step time.
OUTLIER_BINS = BINS_PER_DOUBLING
#: An unexplained pause counts as an undetected hang if it lasts both this many seconds and this many steps.
HANG_SECONDS = 2.0
HANG_STEPS = 5.0
#: Number of recent commits from which the current speed is measured.
CURRENT_SPEED_COMMITS = 10


class TimeLoss(enum.Enum):
    """A reason why wall time did not produce new steps. The values are part of metric names."""

    STARTUP = "startup"
    DETECTION = "detection"
    RESTART = "restart"
    HEAL = "heal"
    REPEATED_WORK = "repeated_work"
    REDUCED_SPEED = "reduced_speed"

    @property
    def label(self) -> str:
        return self.value.replace("_", " ")


class TimeSplit(NamedTuple):
    """A run's wall time in seconds, split into the useful time and the losses."""

    useful: float
    lost: dict[TimeLoss, float]
    useful_group_seconds: float
    """The useful time, multiplied by the number of replica groups in the healthy run."""

    @property
    def total(self) -> float:
        return self.useful + sum(self.lost.values())

    @property
    def goodput(self) -> float:
        return self.useful / self.total


class IntervalContext(NamedTuple):
    """The condition of a run during the interval between two commits."""

    size: int
    """The target number of replica groups, or the actual number if there are more."""
    active: int
    """The number of replica groups that share the work."""
    has_quorum: bool
    incidents: Sequence[Incident]
    """The incidents that were open at any time during the interval."""
    was_busy: bool
    """Whether a group announced a pause, such as a checkpoint or a validation."""


@dataclass(slots=True)
class StepTimes:
    """A histogram of step times, whose size does not grow with the length of the run."""

    steps: Counter[int] = field(default_factory=Counter)
    seconds: dict[int, float] = field(default_factory=dict)

    def add(self, steps: int, seconds: float) -> None:
        """Record that ``steps`` consecutive steps took ``seconds`` in total."""
        index = math.floor(BINS_PER_DOUBLING * math.log2(seconds / steps))
        self.steps[index] += steps
        self.seconds[index] = self.seconds.get(index, 0.0) + seconds

    def typical(self) -> float:
        """Return the mean step time without the outliers, or 0 if there is no step."""
        remaining = self.steps.total() / 2
        for median in sorted(self.steps):
            remaining -= self.steps[median]
            if remaining <= 0:
                kept = [index for index in self.steps if index <= median + OUTLIER_BINS]
                return sum(self.seconds[index] for index in kept) / sum(self.steps[index] for index in kept)
        return 0.0


@dataclass(slots=True)
class SizeAccount:
    """The steps that a run trained at one size. Scaling a run changes its healthy step time."""

    complete: StepTimes = field(default_factory=StepTimes)
    """The steps in which all replica groups took part."""
    incomplete: StepTimes = field(default_factory=StepTimes)
    new_steps: float = 0
    """The new steps, of which a smaller one counts as its fraction of a full batch."""
    seconds: float = 0.0
    """The time spent on the new steps, at any speed."""
    groups: int = 1
    """The most replica groups that shared a step, which is less than the size if one has never started."""

    @property
    def step_seconds(self) -> float:
        """The healthy step time, or else the actual one, or 0 if both are unknown."""
        return self.complete.typical() or self.incomplete.typical()


@dataclass(slots=True)
class GoodputLedger:
    """Books a run's wall time as useful or lost, and tracks its current speed."""

    launched_at: float = math.inf
    """Time of the run's first launch."""
    highest_step: int = 0
    trained_steps: int = 0
    """The number of new steps since that launch."""
    recent_commits: deque[tuple[float, int]] = field(default_factory=lambda: deque(maxlen=CURRENT_SPEED_COMMITS))
    """The time and number of the latest steps, including repeated ones."""
    accounts: dict[int, SizeAccount] = field(default_factory=dict)
    lost: dict[TimeLoss, float] = field(default_factory=lambda: dict.fromkeys(TimeLoss, 0.0))
    rollback_cause: Incident | None = None
    """The incident that is charged with the repeated steps."""

    @property
    def last_commit(self) -> float | None:
        """When the run last completed a step, or None before the first one."""
        return self.recent_commits[-1][0] if self.recent_commits else None

    @property
    def latest_step(self) -> int:
        """The number of completed steps, which a rollback lowers."""
        return self.recent_commits[-1][1] if self.recent_commits else 0

    def is_next_step(self, step: int) -> bool:
        """Return True if no group has completed ``step`` since the latest rollback."""
        return not self.recent_commits or step > self.recent_commits[-1][1]

    def record_rollback(self, step: int, cause: Incident) -> None:
        """Record that the run continues from the checkpoint of ``step``."""
        self.rollback_cause = cause
        if self.last_commit is not None:
            self.recent_commits = deque([(self.last_commit, step)], maxlen=CURRENT_SPEED_COMMITS)

    def record_step(self, t: float, step: int, context: IntervalContext, batch_fraction: float = 1.0) -> None:
        """Book the time since the previous commit. The run has completed ``step`` steps at time ``t``.

        ``batch_fraction`` is the mean size of the steps since that commit, relative to a full batch.
        """
        account = self.accounts.setdefault(context.size, SizeAccount())
        account.groups = max(account.groups, context.active)
        if not self.recent_commits:
            self.lost[TimeLoss.STARTUP] = max(0.0, t - self.launched_at)
            self.recent_commits.append((t, step))
            self.highest_step = step
            self.trained_steps = 1
            return

        start, previous = self.recent_commits[-1]
        t = max(t, start)  # The clocks of two nodes may differ.
        steps = step - previous
        new_steps = max(0, step - self.highest_step)
        losses = _split_pause(start, t, steps * batch_fraction * account.step_seconds, context)
        for loss, seconds in losses.items():
            self.lost[loss] += seconds

        stepping = max(0.0, t - start - sum(losses.values()))
        repeating = stepping * (steps - new_steps) / steps
        self.lost[TimeLoss.REPEATED_WORK] += repeating
        if self.rollback_cause is not None:
            self.rollback_cause.charge.lost_seconds += repeating
        account.seconds += stepping - repeating
        account.new_steps += new_steps * batch_fraction
        self.trained_steps += new_steps
        if context.incidents:
            self._charge_incidents(start, losses, stepping - repeating, new_steps * batch_fraction, context)

        was_interrupted = bool(losses and context.incidents)
        if t > start and not was_interrupted:
            times = account.complete if context.active >= context.size else account.incomplete
            times.add(steps, (t - start) / batch_fraction)
        self.recent_commits.append((t, step))
        self.highest_step = max(self.highest_step, step)

    def _charge_incidents(
        self, start: float, losses: dict[TimeLoss, float], step_seconds: float, steps: float, context: IntervalContext
    ) -> None:
        """Divide the interval since ``start`` equally among its causes."""
        if context.was_busy and not losses:  # The run would also have validated or saved without the incidents.
            account = self.accounts[context.size]
            step_seconds = min(step_seconds, steps * (account.incomplete.typical() or account.step_seconds))
        causes = _find_causes(start, context)
        share = 1 / len(causes)
        for incident in causes:
            incident.charge.add(share * sum(losses.values()), share * step_seconds, share * steps, context.size)

    def split(self, now: float, context: IntervalContext) -> TimeSplit | None:
        """Split the wall time up to ``now``. Returns None until a step time has been measured."""
        step_seconds = [account.step_seconds for account in self.accounts.values()]
        if self.last_commit is None or not any(step_seconds):
            return None
        lost = dict(self.lost)
        initial = next(account for account in self.accounts.values() if account.step_seconds)
        first_step = min(lost[TimeLoss.STARTUP], initial.step_seconds)
        lost[TimeLoss.STARTUP] -= first_step

        useful = first_step
        useful_group_seconds = first_step * initial.groups
        for account, seconds in zip(self.accounts.values(), step_seconds, strict=True):
            healthy = min(account.seconds, account.new_steps * seconds)
            useful += healthy
            useful_group_seconds += healthy * account.groups
            lost[TimeLoss.REDUCED_SPEED] += account.seconds - healthy

        if now > self.last_commit:
            losses = self._split_current_pause(self.last_commit, now, context)
            for loss, seconds in losses.items():
                lost[loss] += seconds
            lost[TimeLoss.REDUCED_SPEED] += max(0.0, now - self.last_commit - sum(losses.values()))
        return TimeSplit(useful, lost, useful_group_seconds) if useful else None

    def _split_current_pause(self, start: float, now: float, context: IntervalContext) -> dict[TimeLoss, float]:
        slowest = max(account.step_seconds for account in self.accounts.values())
        return _split_pause(start, now, self.normal_step_seconds(context.size) or slowest, context)

    def incident_costs(self, incidents: Iterable[Incident], now: float, context: IntervalContext) -> list[float]:
        """Return the seconds of training that each incident has cost up to ``now``."""
        pause = 0.0
        causes: Sequence[Incident] = ()
        if self.last_commit is not None:
            pause = sum(self._split_current_pause(self.last_commit, now, context).values())
            causes = _find_causes(self.last_commit, context)

        step_seconds = {size: account.step_seconds for size, account in self.accounts.items()}
        costs = []
        for incident in incidents:
            charge = incident.charge
            healthy = sum(steps * step_seconds[size] for size, steps in charge.steps_by_size.items())
            cost = charge.lost_seconds + max(0.0, charge.step_seconds - healthy)
            if any(incident is cause for cause in causes):
                cost += pause / len(causes)
            costs.append(cost)
        return costs

    def normal_step_seconds(self, size: int) -> float:
        """Return the healthy step time with ``size`` groups, or 0 if unknown."""
        return self.accounts[size].complete.typical() if size in self.accounts else 0.0

    def commits_since(self, since: float) -> list[tuple[float, int]]:
        """Return the recent commits from ``since`` on. The last two are always included."""
        commits = list(self.recent_commits)
        return [commit for commit in commits[:-2] if commit[0] >= since] + commits[-2:]

    def current_speed(self, now: float, since: float) -> float | None:
        """Return the steps per second after ``since``, or None if unknown.

        The last two commits are always used. If the next step is overdue, the speed falls as time passes.
        """
        commits = self.commits_since(since)
        if len(commits) < 2:
            return None
        first_time, first_step = commits[0]
        last_time, last_step = commits[-1]
        if last_time <= first_time:
            return None
        steps = last_step - first_step
        seconds = last_time - first_time
        overdue = max(0.0, now - last_time - 2 * seconds / steps)
        return steps / (seconds + overdue)


def _find_causes(start: float, context: IntervalContext) -> Sequence[Incident]:
    """Return the incidents that share the cost of the interval since ``start``.

    A group that has long been missing is not charged with the pause in which another one fails or heals.
    """
    changed = []
    for incident in context.incidents:
        changed_at = max(incident.opened_at, incident.detected_at or 0.0, incident.rejoined_at or 0.0)
        if changed_at > start:
            changed.append(incident)
    return changed or context.incidents


def _split_pause(start: float, end: float, expected: float, context: IntervalContext) -> dict[TimeLoss, float]:
    """Attribute the time beyond ``expected`` to detection, restart and heal.

    The result is empty if the interval only contains steps, however slow, or a pause that a group announced.
    """
    if context.active:
        expected *= max(1.0, context.size / context.active)
    pause_end = max(start, end - expected)

    def first_in_interval(times: Iterable[float | None]) -> float | None:
        return min((t for t in times if t is not None and start < t <= end), default=None)

    detection_times = []
    for incident in context.incidents:
        detection_times += [incident.detected_at, incident.ended_at, incident.opened_at]
    detected_at = first_in_interval(detection_times)
    rejoined_at = first_in_interval(incident.rejoined_at for incident in context.incidents)
    if detected_at is None and rejoined_at is None:
        is_hang = expected and pause_end - start > max(HANG_SECONDS, HANG_STEPS * expected)
        if is_hang and not context.was_busy:
            return {TimeLoss.DETECTION: pause_end - start}
        return {}

    if detected_at is None:  # The other groups were training, and paused only for the heal.
        return {TimeLoss.HEAL: pause_end - start}
    detected_at = min(detected_at, pause_end)
    if rejoined_at is None and context.has_quorum:  # The other groups continue without waiting for the restart.
        return {TimeLoss.DETECTION: detected_at - start}
    restarted_at = min(max(rejoined_at or end, detected_at), pause_end)
    return {
        TimeLoss.DETECTION: detected_at - start,
        TimeLoss.RESTART: restarted_at - detected_at,
        TimeLoss.HEAL: pause_end - restarted_at,
    }
