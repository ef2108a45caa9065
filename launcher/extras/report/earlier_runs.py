"""Join a run with the runs that it continues, so that a report shows the whole training of a model."""

from __future__ import annotations

import itertools
import math
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.logs import ignore_errors
from launcher.data.mix import VALIDATION_SAMPLES_KEY, VALIDATION_SETS_KEY, parse_validation_sets
from launcher.preflight.branches import find_ancestors, latest_saved_step
from launcher.preflight.saved_run import SavedRun
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.summary import summarize
from launcher.tracking.state.timeline import Curve
from launcher.tracking.watcher import load_run_state


class Part(NamedTuple):
    """The steps that one run contributes to a model."""

    run: SavedRun
    state: RunState
    last_step: float
    """The step of the fork, or infinity for the run that the report is about."""

    def points(self, curve: Curve) -> dict[int, float]:
        return {step: value for step, value in curve.points.items() if step <= self.last_step}


class Totals(NamedTuple):
    """The cost of a run and of the runs that it continues."""

    failures: int
    gpu_hours: float
    is_complete: bool
    """False if the logs of an earlier run are gone or unreadable."""


class BestLoss(NamedTuple):
    step: int
    loss: float


def read_parts(run: SavedRun, state: RunState) -> list[Part]:
    """Return the earlier runs whose logs can be read, oldest first, and then ``run``."""
    parts = []
    for ancestor, fork_step in reversed(find_ancestors(run)):
        with absorb(f"read the logs of {ancestor.name}", KitError, OSError):
            earlier = load_run_state(ancestor.files)
            if earlier.first_event:  # The manifest may be the copy in a checkpoint.
                parts.append(Part(ancestor, earlier, fork_step))
    return [*parts, Part(run, state, math.inf)]


def validation_curves(parts: Sequence[Part]) -> dict[str, list[tuple[Part, Curve]]]:
    """Return the curves of each set, without those of runs that validated other samples than the latest one."""
    by_set: dict[str, list[tuple[Part, Curve]]] = {}
    for part in parts:
        for name, curve in part.state.timeline.validation.items():
            if part.points(curve):
                by_set.setdefault(name, []).append((part, curve))
    return {
        name: [(part, curve) for part, curve in curves if _has_same_samples(part.run, curves[-1][0].run, name)]
        for name, curves in by_set.items()
    }


def _has_same_samples(first: SavedRun, second: SavedRun, name: str) -> bool:
    pairs = zip(_describe_samples(first, name), _describe_samples(second, name), strict=True)
    return all(one is None or other is None or str(one) == str(other) for one, other in pairs)


def _describe_samples(run: SavedRun, name: str) -> tuple[object, ...]:
    """Return a validation set's fingerprint, sample count and sample length, with None for an unknown value."""
    recorded = run.manifest.recorded
    paths = {}
    with ignore_errors(ValueError):
        sets = parse_validation_sets(run.value("validation.dataset", name), run.value("validation.dataset_path"))
        paths = {each.name: each.path for each in sets}
    fingerprint = recorded.get(VALIDATION_SETS_KEY, {}).get(paths.get(name))
    length = run.value("validation.seq_len", run.value("training.seq_len"))
    return fingerprint, recorded.get(VALIDATION_SAMPLES_KEY), length


def join_validation(parts: Sequence[Part]) -> dict[str, dict[int, float]]:
    """Return the loss of each validation set by step."""
    return {
        name: {step: loss for part, curve in curves for step, loss in part.points(curve).items()}
        for name, curves in validation_curves(parts).items()
    }


def find_best_losses(validation: Mapping[str, Mapping[int, float]]) -> dict[str, BestLoss]:
    """Return the lowest loss of each set that was validated more than once. A tie goes to the earlier step."""
    best = {}
    for name, losses in validation.items():
        # A validation sums integers, which can turn a NaN into 0 or a negative number.
        usable = [(loss, step) for step, loss in losses.items() if 0 < loss < math.inf]
        if usable and len(losses) > 1:
            loss, step = min(usable)
            best[name] = BestLoss(step, loss)
    return best


def sum_costs(parts: Sequence[Part], own_gpu_hours: float | None) -> Totals:
    *earlier, own = parts
    failures = _count_failures(own.state, math.inf)
    hours = own_gpu_hours or 0.0
    for part in earlier:
        until = _fork_time(part)
        failures += _count_failures(part.state, until)
        if summary := summarize(part.state, part.state.last_event, has_ended=True):
            hours += (summary.gpu_hours or 0.0) * _share_of_training_time(part.state, until)

    starts = [part.run.manifest.initial_step for part in parts]
    ends = [0, *(part.last_step for part in earlier)]
    return Totals(failures, hours, is_complete=all(start <= end for start, end in zip(starts, ends, strict=True)))


def _count_failures(state: RunState, until: float) -> int:
    return sum(not incident.is_planned and incident.first_symptom_at <= until for incident in state.incidents)


def _fork_time(part: Part) -> float:
    """Return when a run passed the fork if it saved later steps, which are another branch, and otherwise infinity."""
    if latest_saved_step(part.run.files) <= part.last_step:
        return math.inf
    state = part.state
    commits = (commit for curve in state.timeline.step_times for commit in curve.points.items())
    return max((t for step, t in commits if state.to_training_step(step) <= part.last_step), default=0.0)


def _share_of_training_time(state: RunState, until: float) -> float:
    """Return the share of the groups' training time that lies before ``until``."""
    before, total = 0.0, 0.0
    for changes in state.timeline.activities.values():
        for (start, activity), (end, _) in itertools.pairwise([*changes, (state.active_until, "")]):
            if activity == "training" and end > start:
                before += max(0.0, min(end, until) - start)
                total += end - start
    return before / total if total else 1.0
