"""How the samples of a step are shared out: into micro-batches, and to the ranks that read them."""

from __future__ import annotations

import math
from typing import Any

#: Micro-batches of a step whose configuration names no ``training.global_batch_size``.
DEFAULT_MICRO_BATCHES = 8
#: Ranks that share one of these compute the same samples together.
MODEL_PARALLEL_DEGREES = ("tensor_parallel_degree", "context_parallel_degree", "pipeline_parallel_degree")


def data_parallel_size(parallelism: Any, ranks: int) -> int:
    """How many parts of a micro-batch the ranks of a replica group read. Raises ValueError if the ranks cannot be
    divided in this way."""
    degrees: dict[str, int] = {name: getattr(parallelism, name) for name in MODEL_PARALLEL_DEGREES}
    together = math.prod(degrees.values())
    if ranks % together:
        degrees_above_1 = " x ".join(f"{name} {degree}" for name, degree in degrees.items() if degree > 1)
        raise ValueError(
            f"a replica group has {ranks} ranks, which {degrees_above_1} does not divide: lower it, or take more nodes"
        )
    return ranks // together


def count_micro_batches(global_batch_size: int, local_batch_size: int, readers: int) -> int:
    """Micro-batches of one step.

    Args:
        global_batch_size: samples of one step; -1 takes ``MICRO_BATCHES``.
        local_batch_size: samples that one rank computes at a time.
        readers: ranks of a replica group that read different data.

    Raises:
        ValueError: the sizes do not fit; says which would.
    """
    if global_batch_size < 0:
        return DEFAULT_MICRO_BATCHES
    one = local_batch_size * readers
    if global_batch_size == 0 or global_batch_size % one:
        near = max(1, round(global_batch_size / one)) * one
        raise ValueError(
            f"training.global_batch_size ({global_batch_size}) must be a multiple of a micro-batch: "
            f"local_batch_size {local_batch_size} x {readers} data-parallel ranks = {one} samples; "
            f"{near}, for example, or take another --ranks-per-node"
        )
    return global_batch_size // one


def step_batch_sizes(config: Any, ranks: int) -> tuple[int, int]:
    """Micro-batches and samples of one step, for replica groups of so many ranks. Raises ValueError if the sizes do not
    fit, and says which would."""
    training = config.training
    each = data_parallel_size(config.parallelism, ranks)
    count = count_micro_batches(training.global_batch_size, training.local_batch_size, each)
    return count, count * training.local_batch_size * each


def describe_group_loss_slowdown(count: int, groups: int) -> str:
    """How long a step of ``count`` micro-batches takes while some of the replica groups are lost."""
    full = math.ceil(count / groups)
    factors = [math.ceil(count / (groups - lost)) / full for lost in (1, 2, 3) if lost < groups]
    if not factors:
        return ""
    if factors[-1] == 1:
        return (
            f"if a replica group is lost, steps take as long as before: {count} micro-batches are too few for all "
            "groups"
        )
    more = ", ".join(f"{lost} lost: {factor:.2g}" for lost, factor in enumerate(factors, 1) if factor > factors[0])
    return (
        f"if a replica group is lost, a step takes {factors[0]:.2g} times as long until it is "
        f"back{more and f' ({more})'}"
    )
