"""Reject numeric config fields whose values the ranks cannot train with."""

from __future__ import annotations

from collections.abc import Iterator
from operator import attrgetter
from typing import NamedTuple


class Range(NamedTuple):
    """The inclusive limits of a field. None means that there is no limit."""

    minimum: int | None
    maximum: int | None = None


#: The most samples in a step or a micro-batch. Each rank keeps lists with an entry per sample.
MAX_SAMPLES = 2**24
RANGES = {
    "training.steps": Range(None, 10**12),  # The number of the last sample must fit into 64 bits.
    "training.global_batch_size": Range(None, MAX_SAMPLES),
    "training.local_batch_size": Range(None, MAX_SAMPLES),
    "metrics.log_freq": Range(1),
    "debug.seed": Range(0, 2**32 - 1),  # The seed determines the sample order, and grain accepts no larger one.
    "comm.init_timeout_seconds": Range(1, 10**9),  # torch converts it to 64-bit nanoseconds.
    "comm.trace_buf_size": Range(None, 2**31 - 1),
}
VALIDATION_RANGES = {
    "validation.freq": Range(1),
    "validation.seq_len": Range(1),
    "validation.local_batch_size": Range(1, MAX_SAMPLES),
}
REPLICA_GROUP_RANGES = {"fault_tolerance.process_group_timeout_ms": Range(1)}


def find_out_of_range(config: object, *, has_replica_groups: bool) -> Iterator[str]:
    """Yield an error for each field of torchtitan's ``config`` that is in use and outside its range."""
    ranges = RANGES | (REPLICA_GROUP_RANGES if has_replica_groups else {})
    if attrgetter("validation.enable")(config):
        ranges |= VALIDATION_RANGES
    for name, (minimum, maximum) in ranges.items():
        value = attrgetter(name)(config) or 0
        if minimum is not None and value < minimum:
            yield f"{name} must be at least {minimum}, not {value}"
        elif maximum is not None and value > maximum:
            yield f"{name} must be at most {maximum}, not {value}"
