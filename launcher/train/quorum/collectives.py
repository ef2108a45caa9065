"""Collectives between replica groups, and between the ranks of one group, that fail on all ranks or on none."""

from __future__ import annotations

import traceback
from collections.abc import Callable, Sequence
from typing import Any, TypeVar

import torch
import torch.distributed as dist
from torch.distributed import ReduceOp

from launcher.train.quorum.message_sum import sum_words
from launcher.train.quorum.step_manager import StepManager
from launcher.train.quorum.step_messages import IntraGroupMessage

T = TypeVar("T")


class OtherRankError(RuntimeError):
    """Another rank of this replica group failed. That rank reports the cause."""


class StepFailedError(Exception):
    """The step failed, typically because another group is lost or unreachable. All ranks raise this and retry."""


def run_or_fail_step(manager: StepManager, work: Callable[[], T]) -> T:
    """Run ``work``, and raise `StepFailedError` on every rank if any rank fails.

    All ranks of the group must call this. An error that the manager already has also counts as a failure.
    """
    result: Any = None
    try:
        result = work()
    except Exception as error:
        manager.report_error(error)
        # The stored error forms a cycle with its frames, which would keep the failed connection's sockets and threads.
        traceback.clear_frames(error.__traceback__)

    raise_if_any_rank_failed(manager)
    return result


def raise_if_any_rank_failed(manager: StepManager) -> None:
    """Raise `StepFailedError` on every rank if one has an error. All ranks of the group must call this."""
    (any_failed,) = max_over_ranks(manager.errored() is not None)
    if not any_failed:
        return
    if not manager.errored():
        manager.report_error(OtherRankError("another rank could not reach the other replica groups"))
    raise StepFailedError(manager.errored())


def sum_over_groups(manager: StepManager, values: torch.Tensor) -> None:
    """Sum ``values`` in place across replica groups. If one rank fails, all ranks raise `StepFailedError`."""
    run_or_fail_step(manager, lambda: manager.allreduce(values, reduce_op=ReduceOp.SUM).wait())


def max_over_groups(manager: StepManager, value: int) -> int:
    return max(gathered for (gathered,) in gather_over_groups(manager, value))


def gather_over_groups(manager: StepManager, *values: int) -> list[list[int]]:
    """Gather the ``values`` of all replica groups in participant order."""
    gathered = torch.zeros(manager.num_participants(), len(values), dtype=torch.int64)
    gathered[manager.participating_rank()] = torch.tensor(values)
    sum_over_groups(manager, gathered)
    rows: list[list[int]] = gathered.tolist()
    return rows


def max_over_ranks(*values: int, group: Any = None) -> list[int]:
    """All-reduce each value's maximum, by default over this replica group's ranks."""
    payload = torch.tensor([int(value) for value in values])
    dist.all_reduce(payload, dist.ReduceOp.MAX, group=group)
    largest: list[int] = payload.tolist()
    return largest


def sum_over_ranks(words: torch.Tensor) -> None:
    """Sum integers in host memory in place over this replica group's ranks."""
    group = dist.group.WORLD
    assert group is not None
    options = dist.BarrierOptions()
    options.device = torch.device("cpu")  # By default, the barrier would use NCCL on GPUs.
    words.copy_(sum_words(words, group, lambda: group.barrier(options).wait()))


def broadcast_from_rank_0(find: Callable[[], T], group: Any = None) -> T:
    """Call ``find`` on rank 0, and return its result on every rank.

    All ranks of ``group`` must call this. If ``find`` raises, the other ranks keep waiting.

    This gives the ranks a consistent view of the shared file system, where other nodes can see a change with a delay.
    """
    payload: list[Any] = [find() if dist.get_rank() == 0 else None]
    dist.broadcast_object_list(payload, src=0, group=group)
    result: T = payload[0]
    return result


def commit(manager: StepManager, message: IntraGroupMessage) -> tuple[bool, IntraGroupMessage]:
    """Vote with all ranks on the commit, and sum ``message`` whatever the outcome.

    A commit requires success on every rank, and advances the manager's step.
    """
    is_committed, total = manager.commit_and_sum(message.to_words())
    return is_committed, IntraGroupMessage.from_words(total)


def abort_step(manager: StepManager) -> None:
    """End a failed step with all ranks. ``manager`` must already have an error.

    The failed vote aborts the connections, so that the other groups also request a new quorum.
    """
    manager.should_commit()


class CommitVote:
    """Sums data across the ranks in the all-reduce of a commit vote. torchft's ``should_commit`` cannot pass it on."""

    def __init__(self) -> None:
        self._words: Sequence[int] = ()

    def carry(self, words: Sequence[int], should_commit: Callable[[], bool]) -> tuple[bool, Sequence[int]]:
        """Call ``should_commit``, which must call `cast`, and return its result and the sum of ``words``."""
        self._words = words
        is_committed = should_commit()
        total = self._words
        self._words = ()
        return is_committed, total

    def cast(self, agrees: bool) -> bool:
        """Vote with all ranks, and return True if all agree."""
        votes = torch.tensor([int(not agrees), *self._words])
        sum_over_ranks(votes)
        objections, *self._words = votes.tolist()
        return not objections
