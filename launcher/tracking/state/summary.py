"""The totals of a whole run, which the status, the JSON output, the report and the exporters share."""

from __future__ import annotations

from typing import NamedTuple

from launcher.tracking.state.goodput import TimeSplit
from launcher.tracking.state.run_state import RunState

HOUR_SECONDS = 3600


class RunSummary(NamedTuple):
    """What a run has achieved and cost since its first launch. The speeds include the startup and all failures."""

    is_final: bool
    """Whether the run has ended, so that the figures no longer change with the time."""
    end: float
    """The Unix time up to which the figures count."""
    time: TimeSplit
    steps_per_second: float
    tokens_per_second: float | None
    gpu_hours: float | None
    """The hours of all ranks from each launch to its exit, or None if the kit did not start the ranks."""
    gpu_hours_lost: float | None
    """The part of ``gpu_hours`` that the healthy run would not have needed for the same steps."""


def summarize(state: RunState, now: float, *, has_ended: bool = False) -> RunSummary | None:
    """Summarize a run up to ``now`` or its end. Returns None until a step time has been measured.

    ``has_ended`` means that Slurm has no task left, which the events do not always show.
    """
    is_final = has_ended or state.is_over
    end = state.active_until if is_final else now
    time = state.time_split(end)
    if time is None:
        return None

    manifest = state.manifest
    tokens = state.tokens - state.tokens_after(manifest.initial_step)
    gpu_hours = None
    gpu_hours_lost = None
    are_ranks_known = state.coverage.has_manifest and not manifest.kind.has_own_environment
    if are_ranks_known:
        node_seconds = sum(group.node_seconds(end) for group in state.groups.values())
        gpu_hours = node_seconds * manifest.ranks_per_node / HOUR_SECONDS
        useful_gpu_hours = time.useful_group_seconds * manifest.ranks_per_group / HOUR_SECONDS
        gpu_hours_lost = max(0.0, gpu_hours - useful_gpu_hours)

    return RunSummary(
        is_final=is_final,
        end=end,
        time=time,
        steps_per_second=state.goodput.trained_steps / time.total,
        tokens_per_second=tokens / time.total if tokens else None,
        gpu_hours=gpu_hours,
        gpu_hours_lost=gpu_hours_lost,
    )
