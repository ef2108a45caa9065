"""Numbers of replica groups, by the ids under which torchft knows them."""

from __future__ import annotations

import functools
import itertools
import re
from collections import Counter
from collections.abc import Sequence

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$", re.ASCII)
_NUMBER = re.compile(r"(?<!\d)\d{1,6}$", re.ASCII)


@functools.lru_cache(10_000)
def parse_group_number(full: str) -> int | None:
    """The number of a replica group: the digits (six at most) at the end of its name. torchft's id of a copy of it,
    ``full``, is ``name:uuid``; the name alone; until 2025-03 the name with the uuid at its end; or a bare uuid."""
    name = full.partition(":")[0]
    number = _NUMBER.search(_UUID.sub("", name))
    return int(number[0]) if number else None


class GroupNumbering:
    """Numbers of replica groups, by the ids in the quorums of one run.

    The digits at the end of a name are the number. Without them, or where groups share them, a new copy takes the
    lowest number that no other member has: that of the group that was lost.
    """

    def __init__(self) -> None:
        self._assigned: dict[str, int] = {}
        """Numbers of the copies that have got one here."""
        self._ambiguous: set[int | None] = {None}
        """Digits at the end of several names."""

    def assign_numbers(self, ids: Sequence[str]) -> list[int]:
        # A group of this kit may be there twice, when its old copy has just asked for the quorum and died.
        count = Counter(parse_group_number(full) for full in ids if not full.startswith("replica_"))
        self._ambiguous |= {number for number in count if count[number] > 1}

        taken = set(map(self.lookup, ids))
        free = (number for number in itertools.count() if number not in taken)
        for full in ids:
            if self.lookup(full) is None:
                self._assigned[full] = next(free)
        return [self.lookup(full) or 0 for full in ids]

    def lookup(self, full: str) -> int | None:
        """The number of an id, or of a name, if it has one already."""
        if full in self._assigned:
            return self._assigned[full]
        number = parse_group_number(full)
        return None if number in self._ambiguous else number
