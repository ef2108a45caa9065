"""Which rank the others wait for, and what it does instead. Pure: what all ranks say in, one culprit out.

The ranks of a replica group call the same collectives in the same order. torch numbers them in each process group, and
its Flight Recorder remembers the newest ones. So the rank to blame is behind the others, and waits for nobody itself::

    rank 0   all_gather 811   all_gather 812 …
    rank 1   all_gather 811   all_gather 812 …
    rank 2   all_gather 811                     is in my_loss.py:40

Ranks also wait for each other where nothing is numbered: in torchft's manager, a store, a pipeline. There, what each
rank does says who holds up whom, see `WaitTarget`.
"""

from __future__ import annotations

import enum
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from operator import attrgetter
from pathlib import Path, PurePath
from typing import Any, NamedTuple

#: Process group of all ranks, as torch names it.
WORLD_GROUP = "0"
#: What the name of a process group ends with if NCCL carries the collective. On GPUs the same group also has gloo, and
#: each of the two counts for itself.
NCCL_SUFFIX = " over NCCL"
#: What the names of those begin with in which each rank meets its likes of other replica groups. There is a new one for
#: each quorum.
CROSS_REPLICA_PREFIX = "other groups "
#: Where this kit is, on all nodes.
LAUNCHER_SOURCE_DIR = f"{Path(__file__).parents[2]}/"
#: What is wrong with a rank that does not answer, and nobody knows why. Its node may only be busy.
UNRESPONSIVE = "does not answer"
#: What is wrong with a rank whose process is gone.
EXITED = "has ended"


class WaitTarget(enum.IntEnum):
    """For whom a rank waits. The smaller this is, the likelier the others wait for that rank."""

    NOBODY = 0
    """It computes, sleeps, or reads a file."""
    SOMETHING = 1
    """For its data loader, a lock or a server, for example."""
    OTHERS = 2
    """For other ranks, so it is not to blame."""


class CollectiveCall(NamedTuple):
    group: str
    number: int
    """Counts the collectives of the process group."""
    name: str
    """What it does: ``all_gather``, for example."""
    shape: str = ""
    """Types and sizes of its tensors."""
    t: float = 0.0
    """When the rank came to it, Unix seconds on the clock of its node."""
    done: bool = False

    def __str__(self) -> str:
        return f"{self.name} {self.number}"

    @property
    def is_cross_replica(self) -> bool:
        """Whether it waits for other replica groups, and not for other ranks of this one."""
        return self.group.startswith(CROSS_REPLICA_PREFIX)


@dataclass(frozen=True, slots=True, kw_only=True)
class StackFrame:
    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{PurePath(self.file).name}:{self.line}"


@dataclass(frozen=True, slots=True, kw_only=True)
class RankSnapshot:
    rank: int
    node: str = ""
    gpu: int = 0
    """Its number on the node, which is that of its GPU."""
    trouble: str = ""
    """Why it does not run: ``is stopped``, for example."""
    seems_to_wait: WaitTarget = WaitTarget.NOBODY
    """For whom, as far as that can be seen without its stack and its collectives."""
    calls: Sequence[CollectiveCall] = ()
    """Its newest collectives, oldest first."""
    stack: Sequence[StackFrame] = ()
    """What its main thread does, the innermost line first."""
    stacks: str = ""
    """What all its threads do, as Python writes it."""
    written: int = 0
    """MiB that it has written, to files and to other machines. A thread may save a checkpoint while its main thread
    waits."""
    works: int = 0
    """At how many looks other processes have computed that the ranks of its node have started, as to prepare data."""
    main_thread_bytes: int = 0
    """Bytes that its main thread has written. A rank may spend a long time writing small files from a single line."""

    @classmethod
    def from_json(cls, fields: Mapping[str, Any]) -> RankSnapshot:
        """Rebuild a rank from the JSON form of `dataclasses.asdict`."""
        calls = [CollectiveCall(*call) for call in fields["calls"]]
        stack = [StackFrame(**frame) for frame in fields["stack"]]
        return cls(**{**fields, "calls": calls, "stack": stack, "seems_to_wait": WaitTarget(fields["seems_to_wait"])})

    @property
    def wait_target(self) -> WaitTarget:
        is_in_collective = any(not call.done for call in self.calls)
        return WaitTarget.OTHERS if is_in_collective or is_in_distributed_code(self.stack) else self.seems_to_wait

    @property
    def line(self) -> StackFrame | None:
        """The line of the user's code that it executes, or that of this kit, or else any."""
        # Drills hang in a function of their own. The line below that is the one that counts.
        stack = [frame for frame in self.stack if not frame.file.endswith("launcher/train/injected_faults.py")]
        own_code = [frame for frame in stack if not (is_site_package(frame.file) or is_stdlib(frame.file))]
        user_code = [frame for frame in own_code if not frame.file.startswith(LAUNCHER_SOURCE_DIR)]
        return next(iter([*user_code, *own_code, *stack]), None)


def is_site_package(file: str) -> bool:
    return "/site-packages/" in file or "/dist-packages/" in file


def is_stdlib(file: str) -> bool:
    return not is_site_package(file) and ("/lib/python3" in file or file.startswith("<"))


def is_in_distributed_code(stack: Sequence[StackFrame]) -> bool:
    """Whether the innermost code is there to meet other ranks.

    How it waits does not matter: for a lock of Python, for example, or for the GPU. And code that a library has called
    may compute, as a stage of a pipeline does.
    """
    for frame in stack:
        # Whoever has called ``synchronize`` knows for what it waits for the GPU.
        if not is_stdlib(frame.file) and frame.function != "synchronize":
            is_library = is_site_package(frame.file) and re.search("/torch/distributed/|/torchft/", frame.file)
            return bool(is_library) or frame.file.startswith(f"{LAUNCHER_SOURCE_DIR}train/exchange/")
    return False


class RankFault(enum.Enum):
    """What a rank does to the others."""

    ABSENT = enum.auto()
    """It does not come to a collective in which they wait."""
    DIFFERS = enum.auto()
    """It has called another collective than they have."""
    BEHIND = enum.auto()
    """They wait for it elsewhere: in torchft, a store or a pipeline, for example."""
    TROUBLE = enum.auto()
    """Its process does not run."""
    ALONE = enum.auto()
    """No rank waits for another one of this replica group. So none is more to blame than the others that are named."""
    SLOW = enum.auto()
    """It comes later than they do, again and again."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Blame:
    fault: RankFault
    ranks: Sequence[RankSnapshot]
    """Ranks to blame, which all do the same. The first one stands for them."""
    description: str = ""
    """What they do, in words; empty: only their line is known."""
    call: CollectiveCall | None = None
    """The collective in which the others wait."""

    @property
    def line(self) -> StackFrame | None:
        """Where all of them are."""
        first, *others = (rank.line for rank in self.ranks)
        return first if all(line == first for line in others) else None

    @property
    def message(self) -> str:
        """Who it is, what it does, and where, for people."""
        first = self.ranks[0]
        are_several = len(self.ranks) > 1
        who = f"rank{'s' if are_several else ''} {format_rank_ranges(rank.rank for rank in self.ranks)}"
        if first.node:
            who += f" on {', '.join(dict.fromkeys(rank.node for rank in self.ranks))}"
        where = f"{'are' if are_several else 'is'} in {self.line or 'an unknown line'}"
        if not self.description:
            return f"{who} {where}"
        return f"{who} {self.description}" + (f"; {'they' if are_several else 'it'} {where}" if self.line else "")

    def as_fields(self) -> dict[str, Any]:
        """What an event has of it."""
        first = self.ranks[0]
        return {
            "fault": self.fault.name,
            "rank": first.rank,
            "ranks": [rank.rank for rank in self.ranks],
            "node": first.node,
            "gpu": first.gpu,
            "collective": str(self.call) if self.call else "",
            "line": str(self.line) if self.line else "",
            "file": self.line.file if self.line else "",
            "text": self.message,
        }


def format_call(call: CollectiveCall) -> str:
    return f"{call} of {call.shape}" if call.shape else str(call)


def format_rank_ranges(ranks: Iterable[int]) -> str:
    """Ranks in a few words: ``0-3, 5``."""
    runs: list[list[int]] = []
    for rank in sorted(set(ranks)):
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


# -- a hang --------------------------------------------------------------------------------------


def find_culprit(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Who is to blame for a hang; None if there are no ranks."""
    if not ranks:
        return None

    ended = [rank for rank in ranks if rank.trouble == EXITED]
    running = [rank for rank in ranks if rank not in ended]
    if any(rank.wait_target is not WaitTarget.OTHERS for rank in running):
        ended = []  # they have waited for that one until their time limit

    silent = [rank for rank in running if rank.trouble == UNRESPONSIVE]
    known = [rank for rank in running if rank not in silent]
    stopped = [rank for rank in known if rank.trouble]
    behind = [rank for rank in known if rank.wait_target is not WaitTarget.OTHERS]
    busy = [rank for rank in known if rank.seems_to_wait is WaitTarget.NOBODY]
    return (
        blame_not_running(stopped, ranks)
        or blame_mismatched(ranks)
        or blame_absent(known, behind)
        or blame_lagging(known, behind)
        or blame_absent(known, busy)  # it reads a checkpoint, for example, in code that is there to meet others
        or blame_not_running(ended, ranks)
        or blame_not_running(silent, ranks)
        or blame_equally(least_blocked_ranks(running))
    )


def blame_equally(ranks: Sequence[RankSnapshot]) -> Blame:
    """Ranks of which none is more to blame than the others."""
    are_apart = len({rank.line for rank in ranks}) > 1
    return Blame(
        fault=RankFault.ALONE, ranks=ranks, description="wait, and none of them for another one" if are_apart else ""
    )


def blame_not_running(failed: Sequence[RankSnapshot], ranks: Sequence[RankSnapshot]) -> Blame | None:
    if not failed:
        return None

    open_calls = [call for rank in ranks for call in rank.calls if not call.done and not rank.trouble]
    most_waited_in = Counter(call._replace(t=0.0) for call in open_calls).most_common(1)
    call = most_waited_in[0][0] if most_waited_in else None

    same = [rank for rank in failed if rank.trouble == failed[0].trouble]
    does = f"each {same[0].trouble}" if len(same) > 1 else same[0].trouble
    return Blame(
        fault=RankFault.TROUBLE, ranks=same, description=f"{does} and did not enter {call}" if call else does, call=call
    )


def blame_absent(ranks: Sequence[RankSnapshot], suspects: Sequence[RankSnapshot]) -> Blame | None:
    """Suspects that have not come to a collective in which others wait, and that wait in none themselves."""
    # Number of the newest collective of each rank in each process group.
    newest = {
        rank.rank: {call.group: call.number for call in sorted(rank.calls, key=attrgetter("number"))} for rank in ranks
    }
    # For which others each rank waits, and in which collective.
    waits: dict[int, dict[int, CollectiveCall]] = {
        rank.rank: {other: call for call in rank.calls if not call.done for other in ranks_missing_from(call, newest)}
        for rank in ranks
    }
    wanted = Counter(other for others in waits.values() for other in others)
    idle = [rank for rank in suspects if wanted[rank.rank] and not waits[rank.rank]]
    if not idle:
        return None

    same = ranks_on_same_line(sorted(idle, key=lambda rank: (-wanted[rank.rank], rank.wait_target, rank.rank)))
    first = same[0].rank
    call = min((others[first] for others in waits.values() if first in others), key=attrgetter("number"))
    return Blame(fault=RankFault.ABSENT, ranks=same, description=f"did not enter {call}", call=call)


def blame_lagging(ranks: Sequence[RankSnapshot], behind: Sequence[RankSnapshot]) -> Blame | None:
    """Ranks that wait for no other one, while some do."""
    if not behind or len(behind) == len(ranks):
        return None
    blamed = least_blocked_ranks(behind)
    does = "keep the others waiting" if len(blamed) > 1 else "keeps the others waiting"
    return Blame(fault=RankFault.BEHIND, ranks=blamed, description=does)


def least_blocked_ranks(ranks: Sequence[RankSnapshot]) -> list[RankSnapshot]:
    """Ranks that compute rather than wait. If they are in several lines: where the fewest are. If all wait for others,
    none is to blame more than another one."""
    least = min(rank.wait_target for rank in ranks)
    if least is WaitTarget.OTHERS:
        return list(ranks)
    blamed = [rank for rank in ranks if rank.wait_target is least]
    groups = [[rank for rank in blamed if rank.line == line] for line in dict.fromkeys(rank.line for rank in blamed)]
    return min(groups, key=len)


def ranks_missing_from(call: CollectiveCall, newest: Mapping[int, Mapping[str, int]]) -> list[int]:
    """Ranks that have not come to a collective yet, by the number of the newest one of each rank, in each process
    group. Who belongs to a process group is known of those that have used it. All ranks belong to the first one, and
    all call the same in those with other replica groups."""
    is_of_all_ranks = call.group.removesuffix(NCCL_SUFFIX) == WORLD_GROUP
    unknown = 0 if is_of_all_ranks or call.is_cross_replica else call.number
    return [rank for rank, numbers in newest.items() if numbers.get(call.group, unknown) < call.number]


def blame_mismatched(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Ranks that have called another collective than most others: the first time that this has happened."""
    calls = defaultdict[tuple[str, int], dict[int, CollectiveCall]](dict)
    for rank in ranks:
        for call in rank.calls[-200:]:
            if not call.is_cross_replica:
                calls[call.group, call.number][rank.rank] = call

    mismatches = [each for each in calls.values() if len({call_signature(call) for call in each.values()}) > 1]
    if not mismatches:
        return None

    first = min(mismatches, key=lambda each: min(call.t for call in each.values()))
    usual = Counter(call_signature(first[rank]) for rank in sorted(first)).most_common(1)[0][0]
    usual_call = next(call for call in first.values() if call_signature(call) == usual)
    odd = ranks_on_same_line(
        [rank for rank in ranks if rank.rank in first and call_signature(first[rank.rank]) != usual]
    )
    does = f"entered {format_call(first[odd[0].rank])}, and the others {format_call(usual_call)}"
    return Blame(fault=RankFault.DIFFERS, ranks=odd, description=does, call=usual_call)


def call_signature(call: CollectiveCall) -> tuple[str, str]:
    """What must be equal on all ranks. In some collectives, their tensors may have several sizes."""
    return call.name, "" if re.search("all_to_all|alltoall|gather|scatter", call.name) else call.shape


def ranks_on_same_line(ranks: Sequence[RankSnapshot]) -> list[RankSnapshot]:
    """The first rank, and those that are in the same line."""
    return [rank for rank in ranks if rank.line == ranks[0].line]


def detect_hang(ranks: Sequence[RankSnapshot], now: float, seconds: float) -> Blame | None:
    """Who is to blame, if the ranks have waited in one collective for so many seconds."""
    since = min((call.t for rank in ranks for call in rank.calls if not call.done), default=now)
    blamed = find_culprit(ranks) if now - since > seconds else None
    return None if blamed is None or blamed.fault is RankFault.ALONE else blamed


# -- a slow rank ---------------------------------------------------------------------------------


def detect_slow_rank(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """The rank for which the others wait again and again; None if there is none.

    Those that share a part of the model come to a collective at about the same time, except for the one that computes
    longer. Its peers come late to the collectives that they have with others. So the rank counts that is late most
    often. (Of a script on GPUs, that says nothing: the rank that prints the loss waits for its GPU, and comes late.)
    """
    shares = defaultdict[int, list[float]](list)
    for peers, meetings, is_over_nccl in collective_arrival_times(ranks):
        late, share = find_late_rank(peers, meetings, is_over_nccl)
        shares[late].append(share)

    worst = max(shares, key=lambda rank: sum(shares[rank]), default=-1)
    share = max(shares[worst], default=0.0)
    if share < 0.2:  # they hardly wait
        return None
    does = f"is slow, and the others wait for it {min(share, 1.0):.0%} of the time"
    return Blame(fault=RankFault.SLOW, ranks=[rank for rank in ranks if rank.rank == worst], description=does)


def collective_arrival_times(
    ranks: Sequence[RankSnapshot],
) -> Iterator[tuple[Sequence[RankSnapshot], Sequence[Mapping[int, float]], bool]]:
    """Ranks that have process groups in common, when each of them came to the newest collectives of all of them, and
    whether these are over NCCL."""
    calls = defaultdict[tuple[str, int], dict[int, float]](dict)
    members = defaultdict[str, set[int]](set)
    for rank in ranks:
        for call in rank.calls:
            if not call.is_cross_replica and call.t > rank.calls[-1].t - 60:  # the newest minute
                calls[call.group, call.number][rank.rank] = call.t
                members[call.group].add(rank.rank)

    meetings = defaultdict[tuple[frozenset[int], bool], list[Mapping[int, float]]](list)
    for (group, _), times in calls.items():
        if len(times) == len(members[group]):
            meetings[frozenset(times), group.endswith(NCCL_SUFFIX)].append(times)

    for (peers, is_over_nccl), arrivals in meetings.items():
        if len(peers) > 1 and len(arrivals) >= 8:  # fewer say nothing
            yield [rank for rank in ranks if rank.rank in peers], arrivals, is_over_nccl


def find_late_rank(
    ranks: Sequence[RankSnapshot], meetings: Sequence[Mapping[int, float]], is_over_nccl: bool
) -> tuple[int, float]:
    """The rank for which the others wait longest, and during which part of the time they wait for it alone."""
    # By how many seconds each rank comes later than most others, to each collective.
    usual = [statistics.median_low(times.values()) for times in meetings]
    delays = {rank.rank: [times[rank.rank] - t for times, t in zip(meetings, usual, strict=True)] for rank in ranks}

    late: dict[int, float] = {}
    for rank in ranks:
        seconds = delays[rank.rank]
        if is_over_nccl:
            # A program does not wait in a collective: only its GPU does. So a program that is late once is as late for
            # the next collectives, and the others have waited for it only once.
            late[rank.rank] = sum(max(0.0, after - before) for before, after in pairwise(seconds))
        else:
            # Clocks of several nodes differ, but always by the same. So on each node, the earliest is not late.
            earliest = min(min(delays[other.rank]) for other in ranks if other.node == rank.node)
            late[rank.rank] = sum(each - earliest for each in seconds)

    worst, second, *_ = sorted(late, key=lambda rank: -late[rank])
    times_of_ranks = [[times[rank.rank] for times in meetings] for rank in ranks]
    lasted = statistics.median(max(times) - min(times) for times in times_of_ranks)
    return worst, (late[worst] - late[second]) / lasted if lasted > 0 else 0.0


# -- stacks --------------------------------------------------------------------------------------


def summarize_stacks(ranks: Sequence[RankSnapshot], first: Sequence[RankSnapshot] = ()) -> list[dict[str, Any]]:
    """What all ranks do, for an event or an answer: those in the same line as one. ``first``: ranks to begin with."""
    groups = defaultdict[tuple[str, StackFrame | None], list[RankSnapshot]](list)
    for rank in [*first, *ranks]:
        same = groups[rank.trouble, rank.line]
        if rank not in same:
            same.append(rank)

    # Here every rank begins, and every script: what comes after that in a stack is the same for all.
    beginning = ("launcher/train/rank.py", "<frozen runpy>")
    found = []
    for (trouble, line), same in list(groups.items())[:8]:  # an event must not become too long
        frames = takewhile(lambda frame: not frame.file.endswith(beginning), same[0].stack)
        found.append(
            {
                "ranks": format_rank_ranges(rank.rank for rank in same),
                "trouble": trouble,
                "line": str(line) if line else "",
                "lines": [f"{frame.file}:{frame.line} in {frame.function}" for frame in frames][:40],
            }
        )
    return found
