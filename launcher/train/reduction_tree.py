"""Define the order in which a step's gradients are added: a fixed binary tree over its micro-batches.

::

    ((0+1)+(2+3)) + ((4+5)+(6+7))

Each replica group computes a contiguous range of micro-batches, its *share*, and performs every addition that lies
within that range. This leaves one or more *parts*: the largest subtrees inside the share. The groups exchange their
parts and complete the tree, so the sum is bitwise identical regardless of which groups take part.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

import torch

from launcher.train import float8_blocks

#: Target number of candidate share boundaries per replica group.
CUT_POINTS_PER_GROUP = 16
#: Limit on that target across all groups.
MAX_CUT_POINTS = 4096
#: Limit on the parts that a group sends. With three, a share is typically within 20% of an even split.
MAX_SUBTREES_PER_GROUP = 3


class Subtree(NamedTuple):
    """A tree node that covers ``size`` micro-batches starting at ``first``, truncated at the end of the step."""

    first: int
    size: int


@dataclass(frozen=True, slots=True)
class StepLayout:
    """The assignment of a step's ``count`` micro-batches to replica groups."""

    count: int
    shares: tuple[range, ...]
    """The micro-batches of each group. A group with an empty share only takes part in the summation."""

    @property
    def parts(self) -> tuple[tuple[Subtree, ...], ...]:
        """For each group, the largest subtrees of the summation tree that cover its micro-batches."""
        return tuple(subtrees_in(share, self.count) for share in self.shares)


@cache
def subtrees_in(share: range, count: int) -> tuple[Subtree, ...]:
    """Split ``share`` into the largest subtrees of the binary summation tree over ``count`` micro-batches, in order."""
    parts = []
    first = share.start
    while first < share.stop:
        # At 0, use the root: count rounded up to a power of two.
        size = first & -first or 1 << (count - 1).bit_length()
        while min(first + size, count) > share.stop:
            size //= 2
        parts.append(Subtree(first, size))
        first += size
    return tuple(parts)


def num_merges(number: int, *, is_last: bool) -> int:
    """Return how many earlier partial sums must be added to the gradient of micro-batch ``number`` of a subtree.

    There is one pending sum for each set bit of ``number``. At index 6, for example, sums of 4 and 2 micro-batches are
    pending. If ``is_last`` is True, the part ends here and all pending sums are merged, even in a partial subtree.
    """
    if is_last:
        return number.bit_count()
    # As in a binary increment, each trailing one bit causes a carry.
    return (~number & (number + 1)).bit_length() - 1


#: For each tree level, starting at the leaves: the destination rows, and the rows that are added to them.
MergePlan = tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]


@cache
def merge_plan(layout: StepLayout) -> MergePlan:
    """Return the additions, level by level, that combine the subtree sums of all groups into the step's total.

    The plan refers to those sums as rows, numbered in micro-batch order. The total ends up in row 0.
    """
    nodes = [(row, part.size) for row, part in enumerate(part for parts in layout.parts for part in parts)]
    levels = []
    size = 1
    while len(nodes) > 1:
        lefts: list[int] = []
        rights: list[int] = []
        parents = []
        remaining = iter(nodes)
        for row, node_size in remaining:
            if node_size > size:
                parents.append((row, node_size))
                continue
            # The next node has the same size. Only the last node can lack a sibling, and it moves up unchanged.
            if (sibling := next(remaining, None)) is not None:
                lefts.append(row)
                rights.append(sibling[0])
            parents.append((row, 2 * size))

        if lefts:
            levels.append((tuple(lefts), tuple(rights)))
        nodes = parents
        size *= 2
    return tuple(levels)


def reduce_rows(rows: Sequence[torch.Tensor], levels: MergePlan) -> torch.Tensor:
    """Return the sum of ``rows``, added in the order that ``levels`` specifies. This may overwrite the rows.

    The rows are the parts of all groups, and ``levels`` comes from `merge_plan`. Plain rows are added in place. Packed
    rows (`launcher.train.float8_blocks`) are left unchanged, each addition is rounded, and the result is also packed.
    """
    sums = list(rows)
    for lefts, rights in levels:
        if sums[0].dtype == torch.uint8:
            left, right = (float8_blocks.unpack(torch.stack([sums[row] for row in side])) for side in (lefts, rights))
            for row, total in zip(lefts, float8_blocks.pack(left + right), strict=True):
                sums[row] = total
        else:
            torch._foreach_add_([sums[row] for row in lefts], [sums[row] for row in rights])
    return sums[0]


# -- Assigning micro-batches to groups -------------------------------------------------------


@cache
def plan_layout(count: int, groups: int, send_cost: float = 0.0) -> StepLayout:
    """Split ``count`` micro-batches among ``groups`` for a low estimated step time. Shares may be uneven or empty.

    The fastest of a few candidates is chosen.

    Equal shares cut the tree into many parts, each of which must be sent. Shares that align with the tree have fewer
    parts but are less balanced.

    Args:
        send_cost: Time to send one part, as a multiple of the time to compute one micro-batch.
    """
    if groups == 1:
        return StepLayout(count, (range(count),))

    best: tuple[float, tuple[range, ...]] | None = None
    for max_parts in range(1, MAX_SUBTREES_PER_GROUP + 1):
        shares = _balanced_shares(count, groups, max_parts)
        work = max(map(len, shares))
        sent = max(len(subtrees_in(share, count)) for share in shares)
        time = work + send_cost * sent * (groups - 1) / groups

        if best is None or time < best[0]:
            best = time, shares
        if work == _balanced_share_size(count, groups):
            break  # More parts cannot improve the balance.

    assert best is not None
    return StepLayout(count, best[1])


def _balanced_share_size(count: int, groups: int) -> int:
    """Return the size of the largest share in an even split."""
    return -(-count // groups)


def _balanced_shares(count: int, groups: int, max_parts: int) -> tuple[range, ...]:
    """Split ``count`` micro-batches into roughly even ranges of at most ``max_parts`` subtrees, some possibly empty.

    There is one range per group. In a large step, the ranges end only at multiples of a power of two, which
    keeps the search fast.
    """
    num_cut_points = min(CUT_POINTS_PER_GROUP * groups, MAX_CUT_POINTS)
    unit = 1 << max(0, (count // num_cut_points).bit_length() - 1)
    cut_points = [*range(0, count, unit), count]

    max_size = _balanced_share_size(count, groups)
    while (shares := _try_partition(cut_points, groups, max_size, max_parts)) is None:
        max_size += unit
    return shares


def _try_partition(cut_points: Sequence[int], groups: int, max_size: int, max_parts: int) -> tuple[range, ...] | None:
    """Split the micro-batches at ``cut_points`` into one share per group, or return None if no split fits the limits.

    A share has at most ``max_size`` micro-batches and ``max_parts`` parts. The split uses as few groups as possible,
    and the remaining groups get empty shares.
    """
    count = cut_points[-1]
    fewest = {0: 0}
    """Minimum number of groups needed for the micro-batches before each cut point."""
    share_start: dict[int, int] = {}
    """Start of the share that ends at each cut point."""

    for number, end in enumerate(cut_points[1:], 1):
        for start in reversed(cut_points[:number]):
            if end - start > max_size:
                break
            needed = fewest.get(start, groups) + 1
            if needed < fewest.get(end, groups + 1) and len(subtrees_in(range(start, end), count)) <= max_parts:
                fewest[end] = needed
                share_start[end] = start

    if count not in fewest:
        return None

    shares = []
    end = count
    while end:
        shares.append(range(share_start[end], end))
        end = share_start[end]
    idle = [range(count, count)] * (groups - len(shares))
    return (*reversed(shares), *idle)
