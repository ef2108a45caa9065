"""Detect a batch size that leaves GPUs idle with the number of replica groups that a run has now."""

from __future__ import annotations

from launcher.common.run_kind import RunKind
from launcher.data.batch_advice import Batch, describe_idle_gpus
from launcher.monitor.state.run_state import RunState


def describe_batch_problem(state: RunState) -> str:
    """Return a warning with batch sizes that fit if too much GPU time is idle, or else "".

    The run's target size counts, or the quorum's size if extra groups have joined. Lost groups are reported elsewhere.
    """
    manifest = state.manifest
    groups = max(state.target_group_count, len(state.members))
    if manifest.kind is not RunKind.BUILTIN_TRAINER or not manifest.micro_batches or not groups or state.finished:
        return ""
    return describe_idle_gpus(Batch.from_plan(manifest), groups)
