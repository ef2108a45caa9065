"""Divide a long step into stretches, between which the replica groups check whether their quorum must change.

The fewer groups remain, the longer a step takes. The last of 64 groups computes 64 shares, and its time limit would
kill it before it could save. If a group must leave, all groups therefore interrupt the step at the next check, and
decide as after a commit who leaves and who saves. The groups that stay repeat the step.

They also interrupt it if more groups wait to join than are training. After a minute, the lighthouse would give that
majority a quorum of its own, which would start from the latest checkpoint. Such a majority in turn interrupts its step
once a later checkpoint appears.

These invariants hold, and ``test_long_steps.py`` and `tests/simulation/protocol/` check them:

1. A group computes at most two usual shares, and at most twice `MAX_CHECK_INTERVAL` micro-batches, between chances to
   leave. A step that is no longer than that has no checks.
2. All groups make the same number of checks.
3. Each check precedes a group's last micro-batch, so no gradients are in transit and no connection has to be closed.
4. An interrupted step changes no weights, and does not count as a failure.
5. Groups that fail to join cannot keep a step from completing, because only a larger quorum interrupts it for them
   again.
"""

from __future__ import annotations

from itertools import pairwise

#: Limit on the micro-batches between two checks, for runs whose steps are long even with all initial groups.
MAX_CHECK_INTERVAL = 8


class StepInterruptedError(Exception):
    """The quorum must change before the step is complete. All ranks of all groups raise this."""


def split_into_stretches(share: range, largest_share: int, usual_share: int) -> list[range]:
    """Split a group's micro-batches into stretches, some of which may be empty.

    Args:
        largest_share: The number of micro-batches of the step's busiest group.
        usual_share: That number with the groups that the run started with.
    """
    interval = min(usual_share, MAX_CHECK_INTERVAL)
    last_index = max(0, len(share) - 1)
    checks = [min(index, last_index) for index in range(interval, largest_share - interval, interval)]
    return [share[start:end] for start, end in pairwise([0, *checks, len(share)])]
