"""Map torchft replica IDs to replica group numbers."""

from __future__ import annotations

import functools
import itertools
import re
from collections import Counter
from collections.abc import Sequence

_UUID = re.compile(r"[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$", re.ASCII)
_NUMBER = re.compile(r"(?<!\d)\d{1,6}$", re.ASCII)


@functools.lru_cache(10_000)
def parse_group_number(replica_id: str) -> int | None:
    """Return the number at the end of the name in a torchft replica ID.

    An ID identifies one instance of a group. It is ``name:uuid``, the name alone, the name directly followed by the
    UUID (torchft before 2025-03), or a bare UUID.
    """
    name = replica_id.partition(":")[0]
    number = _NUMBER.search(_UUID.sub("", name))
    return int(number[0]) if number else None


class GroupNumbering:
    """Maps one run's torchft replica IDs to group numbers, normally by the trailing digits of their names.

    If a name has no trailing digits, or several groups share them, a new instance gets the lowest number that no other
    quorum member has, which is normally the lost group's number.
    """

    def __init__(self) -> None:
        self._assigned: dict[str, int] = {}
        """Numbers assigned to IDs that have no usable number in their name."""
        self._ambiguous: set[int | None] = {None}
        """Trailing numbers that do not identify a group because several names share them."""

    def assign_numbers(self, ids: Sequence[str]) -> list[int]:
        """Return the number of each quorum member, and remember newly assigned ones."""
        # The launcher's groups (``replica_N``) are never ambiguous. One can appear twice if its previous instance died
        # just after requesting the quorum.
        count = Counter(parse_group_number(replica_id) for replica_id in ids if not replica_id.startswith("replica_"))
        self._ambiguous |= {number for number in count if count[number] > 1}

        taken = set(map(self.lookup, ids))
        free = (number for number in itertools.count() if number not in taken)
        for replica_id in ids:
            if self.lookup(replica_id) is None:
                self._assigned[replica_id] = next(free)
        return [self.lookup(replica_id) or 0 for replica_id in ids]

    def lookup(self, replica_id: str) -> int | None:
        if replica_id in self._assigned:
            return self._assigned[replica_id]
        number = parse_group_number(replica_id)
        return None if number in self._ambiguous else number
