"""The order in which the gradients of a step are added: a fixed binary tree over its micro-batches.

::

    ((0+1)+(2+3)) + ((4+5)+(6+7))

A replica group computes neighbouring micro-batches, and adds what it can of the tree. What it has then are one or more
*parts*: the largest pieces of the tree within its share. The groups exchange their parts, and finish the tree. So the
sum has the same bits, whichever groups take part.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cache
from typing import NamedTuple

import torch

from launcher.train import float8_blocks

#: Places at which a step may be cut into shares, for each replica group.
CUT_POINTS_PER_GROUP = 16
#: Places at which it may be cut, for all groups together.
MAX_CUT_POINTS = 4096
#: Parts that one group sends at most. With three, its share is at most an eighth larger than if all were equal.
MAX_SUBTREES_PER_GROUP = 3


class Subtree(NamedTuple):
    """A node of the tree: ``size`` micro-batches from ``first`` on, as far as the step has them."""

    first: int
    size: int


@dataclass(frozen=True, slots=True)
class StepLayout:
    """Which replica group computes what in a step of ``count`` micro-batches."""

    count: int
    shares: tuple[range, ...]
    """Micro-batches of each group. Some may have none: then they only add."""

    @property
    def parts(self) -> tuple[tuple[Subtree, ...], ...]:
        """What each group sends."""
        return tuple(subtrees_in(share, self.count) for share in self.shares)


@cache
def subtrees_in(share: range, count: int) -> tuple[Subtree, ...]:
    """The largest parts of the tree within a share, in the order in which they are computed."""
    parts = []
    first = share.start
    while first < share.stop:
        size = first & -first or 1 << (count - 1).bit_length()  # the next power of two
        while min(first + size, count) > share.stop:
            size //= 2
        parts.append(Subtree(first, size))
        first += size
    return tuple(parts)


def num_merges(number: int, *, is_last: bool) -> int:
    """How many sums follow from micro-batch ``number`` of a part, counted from 0.

    Before it, one sum waits for each bit of ``number`` that is set: of 4 and 2 micro-batches before the sixth one. With
    ``is_last``, nothing follows in this part. Then all sums that wait are added, also if the tree has no more
    micro-batches on the other side."""
    if is_last:
        return number.bit_count()
    # As in counting: all ones at the end of the number are carried over.
    return (~number & (number + 1)).bit_length() - 1


#: For each level of the tree, from its leaves on: the rows to which others are added, and those others.
MergePlan = tuple[tuple[tuple[int, ...], tuple[int, ...]], ...]


@cache
def merge_plan(layout: StepLayout) -> MergePlan:
    """How to finish the tree. Each part is a row, in the order of the step, and the first row becomes the total."""
    nodes = [(row, part.size) for row, part in enumerate(part for parts in layout.parts for part in parts)]
    levels = []
    size = 1
    while len(nodes) > 1:
        lefts: list[int] = []
        rights: list[int] = []
        above = []
        waiting = iter(nodes)
        for row, its_size in waiting:
            if its_size > size:
                above.append((row, its_size))
                continue
            # What follows has the same size. Only the last node may have no neighbour: it goes up as it is.
            if (neighbour := next(waiting, None)) is not None:
                lefts.append(row)
                rights.append(neighbour[0])
            above.append((row, 2 * size))

        if lefts:
            levels.append((tuple(lefts), tuple(rights)))
        nodes = above
        size *= 2
    return tuple(levels)


def reduce_rows(rows: Sequence[torch.Tensor], levels: MergePlan) -> torch.Tensor:
    """Add the parts of all groups in the order of the tree, a whole level at once. The rows are used up.

    Rows of bytes are packed, see `launcher.train.float8_blocks`.
    """
    sums = list(rows)
    for lefts, rights in levels:
        if sums[0].dtype == torch.uint8:
            one, other = (float8_blocks.unpack(torch.stack([sums[row] for row in side])) for side in (lefts, rights))
            for row, total in zip(lefts, float8_blocks.pack(one + other), strict=True):
                sums[row] = total
        else:
            torch._foreach_add_([sums[row] for row in lefts], [sums[row] for row in rights])
    return sums[0]


# -- who computes what -----------------------------------------------------------------------


@cache
def plan_layout(count: int, groups: int, exchange: float = 0.0) -> StepLayout:
    """The shares with which a step takes the least time. ``exchange`` is the time to send one part, as a multiple of
    the time for one micro-batch.

    Shares of equal size cut the tree into many parts, and each part is sent. Shares that follow the tree are less
    equal."""
    if groups == 1:
        return StepLayout(count, (range(count),))

    best: tuple[float, tuple[range, ...]] | None = None
    for most_parts in range(1, MAX_SUBTREES_PER_GROUP + 1):
        shares = _balanced_shares(count, groups, most_parts)
        work = max(map(len, shares))
        sent = max(len(subtrees_in(share, count)) for share in shares)
        time = work + exchange * sent * (groups - 1) / groups

        if best is None or time < best[0]:
            best = time, shares
        if work == _balanced_share_size(count, groups):
            break  # more parts cannot make the shares more equal

    assert best is not None
    return StepLayout(count, best[1])


def _balanced_share_size(count: int, groups: int) -> int:
    """Micro-batches of the largest share, if all are as equal as possible."""
    return -(-count // groups)


def _balanced_shares(count: int, groups: int, most_parts: int) -> tuple[range, ...]:
    """The most equal shares of which none has more parts."""
    ends = min(CUT_POINTS_PER_GROUP * groups, MAX_CUT_POINTS)
    unit = 1 << max(0, (count // ends).bit_length() - 1)
    places = [*range(0, count, unit), count]

    most = _balanced_share_size(count, groups)
    while (shares := _try_partition(places, groups, most, most_parts)) is None:
        most += unit
    return shares


def _try_partition(places: Sequence[int], groups: int, most: int, most_parts: int) -> tuple[range, ...] | None:
    """Cut the step at some of these places, so that no share has more micro-batches or parts. None if it needs more
    groups than there are."""
    count = places[-1]
    fewest = {0: 0}
    """Groups that the micro-batches before a place need."""
    before: dict[int, int] = {}
    """Where the share begins that ends at a place."""

    for number, end in enumerate(places[1:], 1):
        for start in reversed(places[:number]):
            if end - start > most:
                break
            needed = fewest.get(start, groups) + 1
            if needed < fewest.get(end, groups + 1) and len(subtrees_in(range(start, end), count)) <= most_parts:
                fewest[end] = needed
                before[end] = start

    if count not in fewest:
        return None

    shares = []
    end = count
    while end:
        shares.append(range(before[end], end))
        end = before[end]
    idle = [range(count, count)] * (groups - len(shares))
    return (*reversed(shares), *idle)
