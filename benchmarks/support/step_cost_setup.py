"""The systems, workloads and records that ``benchmarks/step_cost.py`` shares with its ranks."""

from __future__ import annotations

from typing import NamedTuple


class System(NamedTuple):
    """A way to train the same model on the same ranks."""

    name: str
    has_replica_groups: bool = True
    titan_trainer: str = ""
    """The torchtitan class that trains, or "" if the launcher's loop does."""


PLAIN_HSDP = System("Plain HSDP", has_replica_groups=False, titan_trainer="torchtitan.train.Trainer")
STOCK_TORCHFT = System("Stock torchft", titan_trainer="torchtitan.experiments.ft.train.FTTrainer")
BUILTIN_TRAINER = System("Built-in trainer")


class Workload(NamedTuple):
    """A Llama, and how the groups train it."""

    dim: int
    layers: int
    seq_len: int
    is_one_fsdp_unit: bool = False
    """Whether FSDP shards the model as a whole. That saves CPU time in the passes, and changes nothing after them."""
    has_scaled_buckets: bool = False
    """Whether the gradient buckets shrink with the model, so that they are as many as with Llama 3.1 8B."""
    returns_freed_memory: bool = False
    """Whether freed tensors go back to the kernel. That is slower, but the resident memory then has no unused gaps."""
    sockets: int = 0
    """Additional open sockets per rank, which stand for the connections of a large run."""
    min_step_seconds: float = 0.0
    """A step that is faster is followed by a sleep, so that periodic work recurs after as few steps as on a GPU."""
    micro_batches: int = 1
    """Micro-batches per group and step."""
    ranks: int = 2
    """Ranks per group. torchtitan averages across torchft groups only if the model is sharded."""


#: Has the 291 tensors of Llama 3.1 8B, so the host does the same work as with that model, but almost no arithmetic.
MANY_TENSORS = Workload(
    dim=16, layers=32, seq_len=16, is_one_fsdp_unit=True, has_scaled_buckets=True, sockets=400, min_step_seconds=1.4
)
#: Has 15 million parameters, so that copies of the gradients show in the time and in the memory.
LARGE_TENSORS = Workload(dim=512, layers=4, seq_len=64)


class StepRecord(NamedTuple):
    """One rank's measurements of one step."""

    seconds: float
    idle_seconds: float
    """The time for which a GPU would have been idle before this step's micro-batch."""
    peak_bytes: int
    """The highest resident memory of the process so far."""
