"""Sum a short vector of integers over a gloo process group in a logarithmic number of rounds.

gloo's all-reduce is a ring of 2 (N - 1) hops, and its all-to-all costs each member N - 1 messages. This module uses
recursive doubling instead: in round k, a member swaps its partial sum with the member whose index differs in bit k.
Members beyond the largest power of two hand their vector to a partner, which returns the total. Integer sums do not
depend on the order, so all members get the same result.

The members wait for a late one in a barrier, which is logarithmic too. The reason is that gloo's sends and receives
cannot be polled, and are missing from the Flight Recorder, from which the launcher identifies a hung rank.
"""

from __future__ import annotations

from collections.abc import Callable
from datetime import timedelta
from weakref import WeakKeyDictionary

import torch
from torch.distributed import ProcessGroup, Work

#: Distinguishes these messages from other point-to-point messages in the process group.
TAG = 0x5355
#: Makes gloo use the process group's timeout.
GROUP_TIMEOUT = timedelta(0)

#: The sends of each process group's latest sum. gloo drops an unfinished send if nothing refers to it.
_latest_sends: WeakKeyDictionary[ProcessGroup, list[Work]] = WeakKeyDictionary()


def sum_words(
    words: torch.Tensor, group: ProcessGroup, barrier: Callable[[], object], timeout: timedelta = GROUP_TIMEOUT
) -> torch.Tensor:
    """Return the sum of all members' ``words``, which are in host memory. All members must call this.

    ``barrier`` must wait for all members of ``group``. After an error, the group is unusable.
    """
    member, size = group.rank(), group.size()
    rounds = size.bit_length() - 1
    core_size = 1 << rounds
    messages = _Messages(group, barrier, timeout)

    if member >= core_size:
        partner = member - core_size
        messages.expect(words, [partner])
        messages.send(words, partner)
        total = messages.receive(partner)
    else:
        extra_members = [member + core_size] if member + core_size < size else []
        partners = [member ^ (1 << bit) for bit in range(rounds)]
        messages.expect(words, [*extra_members, *partners])
        total = words
        for extra_member in extra_members:
            total = total + messages.receive(extra_member)
        for partner in partners:
            messages.send(total, partner)
            total = total + messages.receive(partner)
        for extra_member in extra_members:
            messages.send(total, extra_member)

    messages.keep_sends()
    return total


class _Messages:
    """One member's sends and receives in one sum, at most one of each per peer."""

    def __init__(self, group: ProcessGroup, barrier: Callable[[], object], timeout: timedelta) -> None:
        self._group = group
        self._barrier = barrier
        self._has_passed_barrier = False
        self._timeout = timeout
        self._sends: list[Work] = []
        self._receives: dict[int, tuple[torch.Tensor, Work]] = {}

    def expect(self, like: torch.Tensor, peers: list[int]) -> None:
        """Start a receive from each peer. Starting early saves a hop, because gloo sends only to a ready receiver."""
        for peer in peers:
            buffer = torch.empty_like(like)
            self._receives[peer] = buffer, self._group.recv([buffer], peer, TAG)

    def send(self, words: torch.Tensor, peer: int) -> None:
        self._sends.append(self._group.send([words.clone()], peer, TAG))

    def receive(self, peer: int) -> torch.Tensor:
        if not self._has_passed_barrier:
            self._barrier()
            self._has_passed_barrier = True
        buffer, work = self._receives[peer]
        work.wait(self._timeout)
        return buffer

    def keep_sends(self) -> None:
        """Let the sends finish in the background. Those of the previous sum arrived before this sum's barrier.

        Works around: gloo in torch 2.13 waits until the timeout for a send to a connection that has just closed.
        """
        _latest_sends[self._group] = self._sends
