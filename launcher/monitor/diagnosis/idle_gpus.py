"""Detect a batch size that leaves GPUs idle with the number of replica groups that a run has now."""

from __future__ import annotations

from launcher.common.errors import LAUNCHER
from launcher.data.batch_advice import Batch, describe_idle_gpus
from launcher.monitor.state.run_state import RunState
from launcher.run.run_kind import RunKind


def describe_batch_problem(state: RunState, *, can_scale: bool = False) -> str:
    """Return a warning with batch sizes that fit if too much GPU time is idle, or else "".

    The run's target size counts, or the quorum's size if extra groups have joined. Lost groups are reported elsewhere.
    """
    manifest = state.manifest
    groups = max(state.target_group_count, len(state.members))
    if manifest.kind is not RunKind.BUILTIN_TRAINER or not manifest.micro_batches or not groups or state.finished:
        return ""
    batch = Batch.from_plan(manifest)
    text, enough = describe_idle_gpus(batch, groups), batch.fewest_groups(groups)
    if text and can_scale and enough < state.target_group_count and batch.fits(enough):
        text += f". To release the idle GPUs of this run, use `{LAUNCHER} scale {manifest.run} --replicas {enough}`"
    return text
