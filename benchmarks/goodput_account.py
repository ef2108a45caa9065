"""Pure functions that compute the useful work in a time window and attribute the lost time."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass

#: A manager's step that is so much lower than the newest: the training began again from there.
STEPS_BACK = 3


@dataclass(frozen=True, slots=True, order=True)
class Commit:
    """One step of one replica group that counts."""

    t: float
    step: int
    replica: int


@dataclass(frozen=True, slots=True)
class Failure:
    """One failure of a schedule: seconds after the start of the window, and whom it hits."""

    at: float
    victim: int


def schedule(seed: int, count: int, seconds: float, groups: int) -> list[Failure]:
    """So many failures at random moments in so many seconds: the same for the same arguments."""
    chance = random.Random(seed)  # noqa: S311
    moments = sorted(chance.uniform(0, seconds) for _ in range(count))
    return [Failure(round(at, 3), chance.randrange(groups)) for at in moments]


def useful(commits: Sequence[Commit], until: float) -> int:
    """Group steps whose result is still there at ``until``: a training that begins again from
    an older checkpoint has lost what came after it."""
    kept: list[Commit] = []
    newest = -1
    for commit in sorted(c for c in commits if c.t <= until):
        if commit.step < newest - STEPS_BACK:
            kept = [c for c in kept if c.step < commit.step]
            newest = commit.step
        newest = max(newest, commit.step)
        kept.append(commit)
    return len({(c.step, c.replica) for c in kept})


def total_losses(commits: Sequence[Commit]) -> int:
    """How often a training without checkpoints began anew: all of its groups were lost at once."""
    newest = -1
    found = 0
    for commit in sorted(commits):
        if commit.step < newest - STEPS_BACK:
            newest = commit.step
            found += 1
        newest = max(newest, commit.step)
    return found


def ideal(failures: Sequence[Failure], window: float, groups: int, start: float) -> float:
    """Share of full speed that a system reaches whose survivors never pause, and whose lost
    group is away only for a bare start."""
    away = 0.0
    for group in range(groups):
        back = 0.0
        for at in (f.at for f in failures if f.victim == group):
            end = min(at + start, window)
            away += end - max(at, back) if end > back else 0.0
            back = max(back, end)
    return 1 - away / (groups * window)


@dataclass(frozen=True, slots=True, kw_only=True)
class Losses:
    """Where the time of a window went, as shares of it."""

    useful: float
    fewer_groups: float
    """The others computed the share of a lost group, and so their steps took longer."""
    pauses: float
    """The rest: no step was done."""


def losses(commits: Sequence[Commit], window: float, groups: int, step: float) -> Losses:
    """``step``: seconds of one without failures."""
    done = {(commit.step, commit.replica) for commit in commits if 0 < commit.t <= window}
    there = Counter(step for step, _ in done)
    useful = len(there) * step / window
    fewer = sum(step * (groups / count - 1) for count in there.values()) / window
    return Losses(useful=useful, fewer_groups=fewer, pauses=1 - useful - fewer)
