"""Define the order in which a step's gradients are added: a fixed binary tree over its micro-batches.

::

    ((0+1)+(2+3)) + ((4+5)+(6+7))

Each replica group computes a contiguous range of micro-batches, its *share*, and performs every addition that lies
within that range. This leaves one or more *parts*: the largest subtrees inside the share. The groups exchange their
parts and complete the tree, so the sum is bitwise identical regardless of which groups take part.
`launcher.data.step_layout` chooses the shares.
"""

from __future__ import annotations

from collections.abc import Sequence
from functools import cache

import torch

from launcher.data.step_layout import StepLayout
from launcher.train.exchange import float8_blocks


def num_merges(number: int, *, is_last: bool) -> int:
    """Return how many pending sums to add to micro-batch ``number`` of a subtree.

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
    """Plan the additions that combine the subtree sums of all groups.

    The plan refers to those sums as rows, numbered in the order of the groups. That differs from micro-batch order if
    the shares are rotated. The total ends up in the destination row of the last level.
    """
    all_parts = [part for parts in layout.parts for part in parts]
    rows = {part: row for row, part in enumerate(all_parts)}
    nodes = [(rows[part], part.size) for part in sorted(rows)]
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
    """Sum ``rows`` in the order of ``levels``. This may overwrite the rows.

    With packed float8 rows, each addition is rounded, and the result is also packed.
    """
    sums = list(rows)
    for lefts, rights in levels:
        if sums[0].dtype == torch.uint8:
            left, right = (float8_blocks.unpack(torch.stack([sums[row] for row in side])) for side in (lefts, rights))
            for row, total in zip(lefts, float8_blocks.pack(left + right), strict=True):
                sums[row] = total
        else:
            torch._foreach_add_([sums[row] for row in lefts], [sums[row] for row in rights])
    return sums[levels[-1][0][0] if levels else 0]
