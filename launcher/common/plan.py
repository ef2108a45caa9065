"""What a run trains, as far as others than the trainer must know it."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, fields
from typing import Any

#: Methods whose groups train by themselves between two syncs: torchtitan's name of each, and the steps between
#: two syncs where nobody says them, as in arXiv:1808.07217 and arXiv:2501.18512.
SEMI_SYNC = {"local-sgd": ("local_sgd", 10), "diloco": ("diloco", 100)}


@dataclass(frozen=True, slots=True, kw_only=True)
class Plan:
    """Preflight finds it in the configuration, and the manifest of the run keeps it."""

    method: str = "hsdp"
    """How the replica groups train together."""
    sync_every: int = 1
    """Steps of a replica group between two syncs with the others."""
    steps: int | None = None
    """Last step, when the configuration says it."""
    tokens_per_step: int = 0
    micro_batches: int = 0
    """Of one step, which the replica groups share. 0: each group has its own, or it is not known."""
    datasets: Sequence[Mapping[str, Any]] = ()
    """Name, share of the samples and number of tokens of each dataset, and how many of them were read in earlier
    phases."""
    phases: Sequence[Mapping[str, Any]] = ()
    """Stretches of steps with the same data, batch size and sequence length; the last one is this run's."""
    saves: bool = False
    """Whether it writes checkpoints."""
    keep_latest: int = 0
    """How many of them stay on the disk, the newest ones; 0: all."""
    deterministic: bool = False
    """Whether its GPUs are to compute the same result each time."""
    collective_seconds: float = 60.0
    """Time limit of a sum between replica groups."""
    transport: str = "auto"
    """What carries the gradients between them: gloo, nccl, or what works (auto)."""
    has_only_fsdp: bool = False
    """Whether the ranks of a replica group share the model in no other way."""

    def plan_fields(self) -> dict[str, Any]:
        """The fields of a plan, for another kind of plan."""
        return {field.name: getattr(self, field.name) for field in fields(Plan)}


def count_fragments(config: Any) -> int:
    """Parts of the model that are synced one after the other."""
    return len(config.fault_tolerance.module_fqns_per_model_fragment) or int(config.fault_tolerance.num_fragments)
