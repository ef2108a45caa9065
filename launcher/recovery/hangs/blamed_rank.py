"""Which rank the others wait for, and what it does instead. Pure: what all ranks say in, one culprit out.

The ranks of a replica group call the same collectives in the same order. torch numbers them in each process group, and
its Flight Recorder remembers the newest ones. So the rank to blame is behind the others, and waits for nobody itself::

    rank 0   all_gather 811   all_gather 812 …
    rank 1   all_gather 811   all_gather 812 …
    rank 2   all_gather 811                     is in my_loss.py:40

Ranks also wait for each other where nothing is numbered: in torchft's manager, a store, a pipeline. There, what each
rank does says who holds up whom, see `Waits`.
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
ALL_RANKS = "0"
#: What the name of a process group ends with if NCCL carries the collective. On GPUs the same group also has gloo, and
#: each of the two counts for itself.
OVER_NCCL = " over NCCL"
#: What the names of those begin with in which each rank meets its likes of other replica groups. There is a new one for
#: each quorum.
OTHER_GROUPS = "other groups "
#: Where this kit is, on all nodes.
KIT = f"{Path(__file__).parents[2]}/"
#: What is wrong with a rank that does not answer, and nobody knows why. Its node may only be busy.
SILENT = "does not answer"
#: What is wrong with a rank whose process is gone.
ENDED = "has ended"


class Waits(enum.IntEnum):
    """For whom a rank waits. The smaller this is, the likelier the others wait for that rank."""

    NOBODY = 0
    """It computes, sleeps, or reads a file."""
    SOMETHING = 1
    """For its data loader, a lock or a server, for example."""
    OTHERS = 2
    """For other ranks, so it is not to blame."""


class Call(NamedTuple):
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
    def is_between_groups(self) -> bool:
        """Whether it waits for other replica groups, and not for other ranks of this one."""
        return self.group.startswith(OTHER_GROUPS)


@dataclass(frozen=True, slots=True, kw_only=True)
class Frame:
    file: str
    line: int
    function: str

    def __str__(self) -> str:
        return f"{PurePath(self.file).name}:{self.line}"


@dataclass(frozen=True, slots=True, kw_only=True)
class Rank:
    rank: int
    node: str = ""
    gpu: int = 0
    """Its number on the node, which is that of its GPU."""
    trouble: str = ""
    """Why it does not run: ``is stopped``, for example."""
    seems_to_wait: Waits = Waits.NOBODY
    """For whom, as far as that can be seen without its stack and its collectives."""
    calls: Sequence[Call] = ()
    """Its newest collectives, oldest first."""
    stack: Sequence[Frame] = ()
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
    def from_json(cls, fields: Mapping[str, Any]) -> Rank:
        """Rebuild a rank from the JSON form of `dataclasses.asdict`."""
        calls = [Call(*call) for call in fields["calls"]]
        stack = [Frame(**frame) for frame in fields["stack"]]
        return cls(**{**fields, "calls": calls, "stack": stack, "seems_to_wait": Waits(fields["seems_to_wait"])})

    @property
    def waits(self) -> Waits:
        is_in_collective = any(not call.done for call in self.calls)
        return Waits.OTHERS if is_in_collective or meets_others(self.stack) else self.seems_to_wait

    @property
    def line(self) -> Frame | None:
        """The line of the user's code that it executes, or that of this kit, or else any."""
        # Drills hang in a function of their own. The line below that is the one that counts.
        stack = [frame for frame in self.stack if not frame.file.endswith("launcher/train/injected_faults.py")]
        own_code = [frame for frame in stack if not (is_installed(frame.file) or is_of_python(frame.file))]
        user_code = [frame for frame in own_code if not frame.file.startswith(KIT)]
        return next(iter([*user_code, *own_code, *stack]), None)


def is_installed(file: str) -> bool:
    return "/site-packages/" in file or "/dist-packages/" in file


def is_of_python(file: str) -> bool:
    return not is_installed(file) and ("/lib/python3" in file or file.startswith("<"))


def meets_others(stack: Sequence[Frame]) -> bool:
    """Whether the innermost code is there to meet other ranks.

    How it waits does not matter: for a lock of Python, for example, or for the GPU. And code that a library has called
    may compute, as a stage of a pipeline does.
    """
    for frame in stack:
        # Whoever has called ``synchronize`` knows for what it waits for the GPU.
        if not is_of_python(frame.file) and frame.function != "synchronize":
            is_library = is_installed(frame.file) and re.search("/torch/distributed/|/torchft/", frame.file)
            return bool(is_library) or frame.file.startswith(f"{KIT}train/exchange/")
    return False


class Fault(enum.Enum):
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
    fault: Fault
    ranks: Sequence[Rank]
    """Ranks to blame, which all do the same. The first one stands for them."""
    does: str = ""
    """What they do, in words; empty: only their line is known."""
    call: Call | None = None
    """The collective in which the others wait."""

    @property
    def line(self) -> Frame | None:
        """Where all of them are."""
        first, *others = (rank.line for rank in self.ranks)
        return first if all(line == first for line in others) else None

    @property
    def sentence(self) -> str:
        """Who it is, what it does, and where, for people."""
        first = self.ranks[0]
        are_several = len(self.ranks) > 1
        who = f"rank{'s' if are_several else ''} {numbers(rank.rank for rank in self.ranks)}"
        if first.node:
            who += f" on {', '.join(dict.fromkeys(rank.node for rank in self.ranks))}"
        where = f"{'are' if are_several else 'is'} in {self.line or 'an unknown line'}"
        if not self.does:
            return f"{who} {where}"
        return f"{who} {self.does}" + (f"; {'they' if are_several else 'it'} {where}" if self.line else "")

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
            "text": self.sentence,
        }


def in_full(call: Call) -> str:
    return f"{call} of {call.shape}" if call.shape else str(call)


def numbers(ranks: Iterable[int]) -> str:
    """Ranks in a few words: ``0-3, 5``."""
    runs: list[list[int]] = []
    for rank in sorted(set(ranks)):
        if runs and rank == runs[-1][-1] + 1:
            runs[-1].append(rank)
        else:
            runs.append([rank])
    return ", ".join(f"{run[0]}-{run[-1]}" if len(run) > 1 else str(run[0]) for run in runs)


# -- a hang --------------------------------------------------------------------------------------


def blame(ranks: Sequence[Rank]) -> Blame | None:
    """Who is to blame for a hang; None if there are no ranks."""
    if not ranks:
        return None

    ended = [rank for rank in ranks if rank.trouble == ENDED]
    running = [rank for rank in ranks if rank not in ended]
    if any(rank.waits is not Waits.OTHERS for rank in running):
        ended = []  # they have waited for that one until their time limit

    silent = [rank for rank in running if rank.trouble == SILENT]
    known = [rank for rank in running if rank not in silent]
    stopped = [rank for rank in known if rank.trouble]
    behind = [rank for rank in known if rank.waits is not Waits.OTHERS]
    busy = [rank for rank in known if rank.seems_to_wait is Waits.NOBODY]
    return (
        in_trouble(stopped, ranks)
        or different(ranks)
        or absent(known, behind)
        or holding_up(known, behind)
        or absent(known, busy)  # it reads a checkpoint, for example, in code that is there to meet others
        or in_trouble(ended, ranks)
        or in_trouble(silent, ranks)
        or alone(least_waiting(running))
    )


def alone(ranks: Sequence[Rank]) -> Blame:
    """Ranks of which none is more to blame than the others."""
    are_apart = len({rank.line for rank in ranks}) > 1
    return Blame(fault=Fault.ALONE, ranks=ranks, does="wait, and none of them for another one" if are_apart else "")


def in_trouble(failed: Sequence[Rank], ranks: Sequence[Rank]) -> Blame | None:
    if not failed:
        return None

    open_calls = [call for rank in ranks for call in rank.calls if not call.done and not rank.trouble]
    most_waited_in = Counter(call._replace(t=0.0) for call in open_calls).most_common(1)
    call = most_waited_in[0][0] if most_waited_in else None

    same = [rank for rank in failed if rank.trouble == failed[0].trouble]
    does = f"each {same[0].trouble}" if len(same) > 1 else same[0].trouble
    return Blame(fault=Fault.TROUBLE, ranks=same, does=f"{does} and did not enter {call}" if call else does, call=call)


def absent(ranks: Sequence[Rank], suspects: Sequence[Rank]) -> Blame | None:
    """Suspects that have not come to a collective in which others wait, and that wait in none themselves."""
    # Number of the newest collective of each rank in each process group.
    newest = {
        rank.rank: {call.group: call.number for call in sorted(rank.calls, key=attrgetter("number"))} for rank in ranks
    }
    # For which others each rank waits, and in which collective.
    waits: dict[int, dict[int, Call]] = {
        rank.rank: {other: call for call in rank.calls if not call.done for other in missing(call, newest)}
        for rank in ranks
    }
    wanted = Counter(other for others in waits.values() for other in others)
    idle = [rank for rank in suspects if wanted[rank.rank] and not waits[rank.rank]]
    if not idle:
        return None

    same = alike(sorted(idle, key=lambda rank: (-wanted[rank.rank], rank.waits, rank.rank)))
    first = same[0].rank
    call = min((others[first] for others in waits.values() if first in others), key=attrgetter("number"))
    return Blame(fault=Fault.ABSENT, ranks=same, does=f"did not enter {call}", call=call)


def holding_up(ranks: Sequence[Rank], behind: Sequence[Rank]) -> Blame | None:
    """Ranks that wait for no other one, while some do."""
    if not behind or len(behind) == len(ranks):
        return None
    blamed = least_waiting(behind)
    does = "keep the others waiting" if len(blamed) > 1 else "keeps the others waiting"
    return Blame(fault=Fault.BEHIND, ranks=blamed, does=does)


def least_waiting(ranks: Sequence[Rank]) -> list[Rank]:
    """Ranks that compute rather than wait. If they are in several lines: where the fewest are. If all wait for others,
    none is to blame more than another one."""
    least = min(rank.waits for rank in ranks)
    if least is Waits.OTHERS:
        return list(ranks)
    blamed = [rank for rank in ranks if rank.waits is least]
    groups = [[rank for rank in blamed if rank.line == line] for line in dict.fromkeys(rank.line for rank in blamed)]
    return min(groups, key=len)


def missing(call: Call, newest: Mapping[int, Mapping[str, int]]) -> list[int]:
    """Ranks that have not come to a collective yet, by the number of the newest one of each rank, in each process
    group. Who belongs to a process group is known of those that have used it. All ranks belong to the first one, and
    all call the same in those with other replica groups."""
    is_of_all_ranks = call.group.removesuffix(OVER_NCCL) == ALL_RANKS
    unknown = 0 if is_of_all_ranks or call.is_between_groups else call.number
    return [rank for rank, numbers in newest.items() if numbers.get(call.group, unknown) < call.number]


def different(ranks: Sequence[Rank]) -> Blame | None:
    """Ranks that have called another collective than most others: the first time that this has happened."""
    calls = defaultdict[tuple[str, int], dict[int, Call]](dict)
    for rank in ranks:
        for call in rank.calls[-200:]:
            if not call.is_between_groups:
                calls[call.group, call.number][rank.rank] = call

    mismatches = [each for each in calls.values() if len({kind(call) for call in each.values()}) > 1]
    if not mismatches:
        return None

    first = min(mismatches, key=lambda each: min(call.t for call in each.values()))
    usual = Counter(kind(first[rank]) for rank in sorted(first)).most_common(1)[0][0]
    usual_call = next(call for call in first.values() if kind(call) == usual)
    odd = alike([rank for rank in ranks if rank.rank in first and kind(first[rank.rank]) != usual])
    does = f"entered {in_full(first[odd[0].rank])}, and the others {in_full(usual_call)}"
    return Blame(fault=Fault.DIFFERS, ranks=odd, does=does, call=usual_call)


def kind(call: Call) -> tuple[str, str]:
    """What must be equal on all ranks. In some collectives, their tensors may have several sizes."""
    return call.name, "" if re.search("all_to_all|alltoall|gather|scatter", call.name) else call.shape


def alike(ranks: Sequence[Rank]) -> list[Rank]:
    """The first rank, and those that are in the same line."""
    return [rank for rank in ranks if rank.line == ranks[0].line]


def hung(ranks: Sequence[Rank], now: float, seconds: float) -> Blame | None:
    """Who is to blame, if the ranks have waited in one collective for so many seconds."""
    since = min((call.t for rank in ranks for call in rank.calls if not call.done), default=now)
    blamed = blame(ranks) if now - since > seconds else None
    return None if blamed is None or blamed.fault is Fault.ALONE else blamed


# -- a slow rank ---------------------------------------------------------------------------------


def slowest(ranks: Sequence[Rank]) -> Blame | None:
    """The rank for which the others wait again and again; None if there is none.

    Those that share a part of the model come to a collective at about the same time, except for the one that computes
    longer. Its peers come late to the collectives that they have with others. So the rank counts that is late most
    often. (Of a script on GPUs, that says nothing: the rank that prints the loss waits for its GPU, and comes late.)
    """
    shares = defaultdict[int, list[float]](list)
    for peers, meetings, is_over_nccl in meetings_of_peers(ranks):
        late, share = latest(peers, meetings, is_over_nccl)
        shares[late].append(share)

    worst = max(shares, key=lambda rank: sum(shares[rank]), default=-1)
    share = max(shares[worst], default=0.0)
    if share < 0.2:  # they hardly wait
        return None
    does = f"is slow, and the others wait for it {min(share, 1.0):.0%} of the time"
    return Blame(fault=Fault.SLOW, ranks=[rank for rank in ranks if rank.rank == worst], does=does)


def meetings_of_peers(ranks: Sequence[Rank]) -> Iterator[tuple[Sequence[Rank], Sequence[Mapping[int, float]], bool]]:
    """Ranks that have process groups in common, when each of them came to the newest collectives of all of them, and
    whether these are over NCCL."""
    calls = defaultdict[tuple[str, int], dict[int, float]](dict)
    members = defaultdict[str, set[int]](set)
    for rank in ranks:
        for call in rank.calls:
            if not call.is_between_groups and call.t > rank.calls[-1].t - 60:  # the newest minute
                calls[call.group, call.number][rank.rank] = call.t
                members[call.group].add(rank.rank)

    meetings = defaultdict[tuple[frozenset[int], bool], list[Mapping[int, float]]](list)
    for (group, _), times in calls.items():
        if len(times) == len(members[group]):
            meetings[frozenset(times), group.endswith(OVER_NCCL)].append(times)

    for (peers, is_over_nccl), arrivals in meetings.items():
        if len(peers) > 1 and len(arrivals) >= 8:  # fewer say nothing
            yield [rank for rank in ranks if rank.rank in peers], arrivals, is_over_nccl


def latest(ranks: Sequence[Rank], meetings: Sequence[Mapping[int, float]], is_over_nccl: bool) -> tuple[int, float]:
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


def stacks(ranks: Sequence[Rank], first: Sequence[Rank] = ()) -> list[dict[str, Any]]:
    """What all ranks do, for an event or an answer: those in the same line as one. ``first``: ranks to begin with."""
    groups = defaultdict[tuple[str, Frame | None], list[Rank]](list)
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
                "ranks": numbers(rank.rank for rank in same),
                "trouble": trouble,
                "line": str(line) if line else "",
                "lines": [f"{frame.file}:{frame.line} in {frame.function}" for frame in frames][:40],
            }
        )
    return found
