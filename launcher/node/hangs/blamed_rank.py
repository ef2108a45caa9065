"""Identify the rank that the others are waiting for, from snapshots of all ranks. All functions are pure.

The ranks of a replica group call the same collectives in the same order. torch numbers the collectives of each process
group, and its Flight Recorder keeps the latest ones. A hung rank is typically behind the others and waits for none::

    rank 0   all_gather 811   all_gather 812 …
    rank 1   all_gather 811   all_gather 812 …
    rank 2   all_gather 811                     is in my_loss.py:40

Ranks also wait for each other outside numbered collectives: in torchft's manager, in a store or in a pipeline. In those
cases, the faulty rank is inferred from what each rank is waiting for (see `WaitTarget`).
"""

from __future__ import annotations

import enum
import re
import statistics
from collections import Counter, defaultdict
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import pairwise, takewhile
from operator import attrgetter
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from launcher.common.events.event_types import HeldUpEvent
from launcher.common.output import format_ranges

#: torch's name for the process group that contains all ranks.
WORLD_GROUP = "0"
#: Appended to a process group's name for NCCL collectives. On GPUs, the same group also has a gloo backend, and the two
#: backends number their collectives separately.
NCCL_SUFFIX = " over NCCL"
#: Name prefix of the process groups that connect a rank to its counterparts in other replica groups. Each quorum
#: creates a new one.
CROSS_REPLICA_PREFIX = "other groups "
#: The launcher's source directory, which is the same on all nodes.
LAUNCHER_SOURCE_DIR = f"{Path(__file__).parents[2]}/"
#: The paths of the built-in trainer's code that waits for other ranks without a Python frame of torch.
COMMUNICATION_CODE = tuple(
    f"{LAUNCHER_SOURCE_DIR}train/{path}" for path in ("exchange/", "quorum/collectives.py", "quorum/message_sum.py")
)
#: `RankSnapshot.trouble` of a rank that does not respond for an unknown reason. Its node may just be busy.
UNRESPONSIVE = "does not answer"
#: `RankSnapshot.trouble` of a rank whose process has exited.
EXITED = "has ended"


class WaitTarget(enum.IntEnum):
    """What a rank is waiting for. The lower the value, the more likely it is that this rank blocks the others."""

    NOTHING = 0
    """No wait was detected. The rank may be computing, sleeping or reading a file."""
    SOMETHING = 1
    """The rank is waiting for something like its data loader, a lock or a server."""
    OTHERS = 2
    """The rank is waiting for other ranks, so it is unlikely to be at fault."""


class CollectiveCall(NamedTuple):
    """One rank's call of a collective, as recorded by torch's Flight Recorder."""

    group: str
    number: int
    """Sequence number of the collective within its process group."""
    name: str
    """The operation, such as ``all_gather``."""
    shape: str = ""
    """Data types and sizes of the input tensors."""
    t: float = 0.0
    """Unix time at which the rank entered the collective, by its node's clock."""
    done: bool = False

    def __str__(self) -> str:
        return f"{self.name} {self.number}"

    @property
    def is_cross_replica(self) -> bool:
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
    """The state of one rank at one moment: its collectives, its stack and its activity counters."""

    rank: int
    node: str = ""
    gpu: int = 0
    """The local rank, which is also the GPU index."""
    trouble: str = ""
    """Why the rank did not respond, such as ``is stopped``, or empty if it responded."""
    seems_to_wait: WaitTarget = WaitTarget.NOTHING
    """What the rank appears to be waiting for, judged without its stack and collectives.

    It is determined only when stacks are captured, and is `WaitTarget.NOTHING` otherwise.
    """
    is_off_cpu: bool = False
    """True if the main thread was sleeping or blocked when its stack was captured, rather than running."""
    calls: Sequence[CollectiveCall] = ()
    """The rank's latest collectives, oldest first."""
    stack: Sequence[StackFrame] = ()
    """The main thread's stack, innermost frame first."""
    stacks: str = ""
    """The stacks of all threads, as Python prints them."""
    written: int = 0
    """MiB written by all threads, locally or to other machines. A thread may save while the main thread waits."""
    busy_polls: int = 0
    """Number of polls at which a command's child processes were busy or its ranks could not be observed.

    Only a command's first snapshot holds the count. Child processes may be preparing data, for example.
    """
    main_thread_bytes: int = 0
    """Bytes that its main thread has written. A rank may spend a long time writing small files from a single line."""

    @property
    def pending_calls(self) -> list[CollectiveCall]:
        return [call for call in self.calls if not call.done]

    @property
    def wait_target(self) -> WaitTarget:
        if self.pending_calls or is_in_distributed_code(self.stack):
            return WaitTarget.OTHERS
        return self.seems_to_wait

    @property
    def line(self) -> StackFrame | None:
        """The stack frame that best shows where the rank is."""
        # Skip the function in which a drill hangs: its caller is the frame of interest.
        stack = [frame for frame in self.stack if not frame.file.endswith("launcher/train/runtime/injected_faults.py")]
        own_code = [frame for frame in stack if not (is_site_package(frame.file) or is_stdlib(frame.file))]
        user_code = [frame for frame in own_code if not frame.file.startswith(LAUNCHER_SOURCE_DIR)]
        return next(iter([*user_code, *own_code, *stack]), None)


def is_site_package(file: str) -> bool:
    return "/site-packages/" in file or "/dist-packages/" in file


def is_stdlib(file: str) -> bool:
    return not is_site_package(file) and ("/lib/python3" in file or file.startswith("<"))


def is_in_distributed_code(stack: Sequence[StackFrame]) -> bool:
    """Guess whether the innermost non-stdlib frame communicates between ranks.

    Outer frames are ignored, because a distributed library can call code that computes, such as a pipeline stage.
    """
    for frame in stack:
        # For ``synchronize``, the caller shows why the rank is waiting for the GPU.
        if not is_stdlib(frame.file) and frame.function != "synchronize":
            is_library = is_site_package(frame.file) and re.search("/torch/distributed/|/torchft/", frame.file)
            return bool(is_library) or frame.file.startswith(COMMUNICATION_CODE)
    return False


class RankFault(enum.Enum):
    """How a rank blocks the other ranks."""

    ABSENT = enum.auto()
    """The rank has not entered a collective in which the others are waiting."""
    DIFFERS = enum.auto()
    """The rank called a different collective than the others."""
    BEHIND = enum.auto()
    """The others are waiting for the rank outside a collective, for example in torchft, a store or a pipeline."""
    TROUBLE = enum.auto()
    """The rank's process is stopped, unresponsive or gone."""
    ALONE = enum.auto()
    """No rank was found to block the others, so the listed ranks are equally suspect. All ranks may be waiting."""
    SLOW = enum.auto()
    """The rank repeatedly reaches collectives later than the others."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Blame:
    """A diagnosis of which ranks block the others, and how."""

    fault: RankFault
    ranks: Sequence[RankSnapshot]
    """The faulty ranks, which all show the same behavior. The first one represents them."""
    description: str = ""
    """What the ranks did, as a phrase that follows their names, or empty if only their line is known."""
    call: CollectiveCall | None = None
    """The collective in which the other ranks are waiting."""

    @property
    def line(self) -> StackFrame | None:
        """The line that all faulty ranks are executing, if they share one."""
        first, *others = (rank.line for rank in self.ranks)
        return first if all(line == first for line in others) else None

    @property
    def message(self) -> str:
        """A sentence that names the ranks, what they did and their line of code."""
        first = self.ranks[0]
        are_several = len(self.ranks) > 1
        who = f"rank{'s' if are_several else ''} {format_ranges(rank.rank for rank in self.ranks)}"
        if first.node:
            who += f" on {', '.join(dict.fromkeys(rank.node for rank in self.ranks))}"
        where = f"{'are' if are_several else 'is'} in {self.line or 'an unknown line'}"
        if not self.description:
            return f"{who} {where}"
        return f"{who} {self.description}" + (f"; {'they' if are_several else 'it'} {where}" if self.line else "")

    def as_event(self) -> HeldUpEvent:
        first = self.ranks[0]
        location, file = "", ""
        if line := self.line:
            location, file = str(line), line.file
        return HeldUpEvent(
            fault=self.fault.name,
            rank=first.rank,
            ranks=[rank.rank for rank in self.ranks],
            node=first.node,
            gpu=first.gpu,
            collective=str(self.call or ""),
            line=location,
            file=file,
            text=self.message,
        )


def format_call(call: CollectiveCall) -> str:
    return f"{call} of {call.shape}" if call.shape else str(call)


# -- Hangs ---------------------------------------------------------------------------------------


def find_culprit(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Guess which ranks cause an assumed hang."""
    if not ranks:
        return None
    return next(filter(None, _diagnose_hang(ranks)))


def _diagnose_hang(ranks: Sequence[RankSnapshot]) -> Iterator[Blame | None]:
    """Yield each rule's result, strongest evidence first. The last is never None."""
    running = [rank for rank in ranks if rank.trouble != EXITED]
    known = [rank for rank in running if rank.trouble != UNRESPONSIVE]
    stopped = [rank for rank in known if rank.trouble]
    yield blame_not_running(stopped, ranks)
    yield blame_mismatched(ranks)

    behind = [rank for rank in known if rank.wait_target is not WaitTarget.OTHERS]
    yield blame_absent(known, behind)
    is_ambiguous = _is_ambiguous(ranks, behind)
    if not is_ambiguous:
        yield blame_lagging(known, behind)

    # A rank can be busy inside distributed code, for example while it loads a checkpoint.
    busy = [rank for rank in known if rank.seems_to_wait is WaitTarget.NOTHING]
    yield blame_absent(known, busy)

    # If a running rank is not waiting for others, the exited ranks timed out while they waited for that rank.
    if all(rank.wait_target is WaitTarget.OTHERS for rank in running):
        exited = [rank for rank in ranks if rank.trouble == EXITED]
        yield blame_not_running(exited, ranks)
    silent = [rank for rank in ranks if rank.trouble == UNRESPONSIVE]
    yield blame_not_running(silent, ranks)

    if is_ambiguous:
        yield blame_without_evidence(running)
    else:
        yield blame_equally(least_blocked_ranks(running))


def _is_ambiguous(ranks: Sequence[RankSnapshot], behind: Sequence[RankSnapshot]) -> bool:
    """Return True if the snapshots do not show which of the ranks in ``behind`` blocks the others.

    Without records, a rank that spins while it waits for its GPU looks busier than the rank that blocks it.
    """
    has_records = any(rank.calls for rank in ranks)
    lines = {rank.line for rank in behind}
    if has_records or len(lines) <= 1:
        return False
    return not all(rank.is_off_cpu for rank in least_blocked_ranks(behind))


def blame_without_evidence(ranks: Sequence[RankSnapshot]) -> Blame:
    return Blame(fault=RankFault.ALONE, ranks=ranks, description="make no progress, and torch recorded no collectives")


def blame_equally(ranks: Sequence[RankSnapshot]) -> Blame:
    lines_differ = len({rank.line for rank in ranks}) > 1
    return Blame(
        fault=RankFault.ALONE, ranks=ranks, description="are waiting, but not for each other" if lines_differ else ""
    )


def blame_not_running(failed: Sequence[RankSnapshot], ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Blame ranks that are stopped, unresponsive or gone."""
    if not failed:
        return None

    responsive = [rank for rank in ranks if not rank.trouble]
    open_calls = [call for rank in responsive for call in rank.pending_calls]
    most_waited_in = Counter(call._replace(t=0.0) for call in open_calls).most_common(1)
    call = most_waited_in[0][0] if most_waited_in else None

    matching = [rank for rank in failed if rank.trouble == failed[0].trouble]
    description = f"each {matching[0].trouble}" if len(matching) > 1 else matching[0].trouble
    return Blame(
        fault=RankFault.TROUBLE,
        ranks=matching,
        description=f"{description} and did not enter {call}" if call else description,
        call=call,
    )


def blame_absent(ranks: Sequence[RankSnapshot], suspects: Sequence[RankSnapshot]) -> Blame | None:
    """Blame the suspects that have not entered a collective in which others wait."""
    # Each rank's latest collective number in each process group.
    latest_numbers = {
        rank.rank: {call.group: call.number for call in sorted(rank.calls, key=attrgetter("number"))} for rank in ranks
    }
    # For each rank: the ranks that it is waiting for, and the collective in which it waits for each.
    waits: dict[int, dict[int, CollectiveCall]] = {rank.rank: {} for rank in ranks}
    for rank in ranks:
        for call in rank.pending_calls:
            for other in ranks_missing_from(call, latest_numbers):
                waits[rank.rank].setdefault(other, call)  # The host has queued later calls behind the first.

    waiter_counts = Counter(other for others in waits.values() for other in others)
    idle = [rank for rank in suspects if waiter_counts[rank.rank] and not waits[rank.rank]]
    if not idle:
        return None

    matching = ranks_on_same_line(
        sorted(idle, key=lambda rank: (-waiter_counts[rank.rank], rank.wait_target, rank.rank))
    )
    first = matching[0].rank
    call = min((others[first] for others in waits.values() if first in others), key=attrgetter("number"))
    return Blame(fault=RankFault.ABSENT, ranks=matching, description=f"did not enter {call}", call=call)


def blame_lagging(ranks: Sequence[RankSnapshot], behind: Sequence[RankSnapshot]) -> Blame | None:
    if not behind or len(behind) == len(ranks):
        return None
    blamed = least_blocked_ranks(behind)
    description = "keep the others waiting" if len(blamed) > 1 else "keeps the others waiting"
    return Blame(fault=RankFault.BEHIND, ranks=blamed, description=description)


def least_blocked_ranks(ranks: Sequence[RankSnapshot]) -> list[RankSnapshot]:
    """Return the likeliest culprits among ``ranks``, which must not be empty."""
    least = min(rank.wait_target for rank in ranks)
    if least is WaitTarget.OTHERS:
        return list(ranks)
    by_line: defaultdict[StackFrame | None, list[RankSnapshot]] = defaultdict(list)
    for rank in ranks:
        if rank.wait_target is least:
            by_line[rank.line].append(rank)
    return min(by_line.values(), key=len)


def ranks_missing_from(call: CollectiveCall, latest_numbers: Mapping[int, Mapping[str, int]]) -> list[int]:
    """Return the ranks of the process group that have not entered ``call`` yet.

    ``latest_numbers`` holds each rank's latest collective number per process group.

    A rank is known to belong to a process group only once it has used it. The exceptions are the world group and the
    cross-replica groups, in which all ranks make the same calls.
    """
    is_world_group = call.group.removesuffix(NCCL_SUFFIX) == WORLD_GROUP
    unknown = 0 if is_world_group or call.is_cross_replica else call.number
    return [rank for rank, numbers in latest_numbers.items() if numbers.get(call.group, unknown) < call.number]


def blame_mismatched(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Blame the ranks that called a different collective than most others."""
    calls: defaultdict[tuple[str, int], dict[int, CollectiveCall]] = defaultdict(dict)
    for rank in ranks:
        for call in rank.calls[-200:]:
            if not call.is_cross_replica:
                calls[call.group, call.number][rank.rank] = call

    mismatches = [each for each in calls.values() if len({call_signature(call) for call in each.values()}) > 1]
    if not mismatches:
        return None

    first = min(mismatches, key=lambda each: min(call.t for call in each.values()))
    typical = Counter(call_signature(first[rank]) for rank in sorted(first)).most_common(1)[0][0]
    typical_call = next(call for call in first.values() if call_signature(call) == typical)
    differing = {rank for rank, call in first.items() if call_signature(call) != typical}
    outliers = ranks_on_same_line([rank for rank in ranks if rank.rank in differing])
    description = f"entered {format_call(first[outliers[0].rank])} while the others entered {format_call(typical_call)}"
    return Blame(fault=RankFault.DIFFERS, ranks=outliers, description=description, call=typical_call)


def call_signature(call: CollectiveCall) -> tuple[str, str]:
    """Return the parts of a call that must be equal on all ranks."""
    return call.name, "" if re.search("all_to_all|alltoall|gather|scatter", call.name) else call.shape


def ranks_on_same_line(ranks: Sequence[RankSnapshot]) -> list[RankSnapshot]:
    return [rank for rank in ranks if rank.line == ranks[0].line]


def detect_hang(ranks: Sequence[RankSnapshot], now: float, seconds: float) -> Blame | None:
    """Diagnose a collective that has been pending for over ``seconds``."""
    since = min((call.t for rank in ranks for call in rank.pending_calls), default=now)
    if now - since <= seconds:
        return None
    blamed = find_culprit(ranks)
    if blamed is None or blamed.fault is RankFault.ALONE:
        return None
    return blamed


# -- Slow ranks ----------------------------------------------------------------------------------


def detect_slow_rank(ranks: Sequence[RankSnapshot]) -> Blame | None:
    """Guess from the recent collectives which rank delays the others.

    Ranks that share a part of the model reach a collective at about the same time, unless one computes for longer. That
    rank's peers are then late for their collectives with other ranks, so the rank with the largest total across process
    groups is chosen. This does not work for a user's script on GPUs, where the rank that prints the loss synchronizes
    with its GPU and can therefore appear late.
    """
    shares: defaultdict[int, list[float]] = defaultdict(list)
    for peers, collectives, is_over_nccl in collective_arrival_times(ranks):
        late, share = find_late_rank(peers, collectives, is_over_nccl)
        shares[late].append(share)

    worst = max(shares, key=lambda rank: sum(shares[rank]), default=-1)
    share = max(shares[worst], default=0.0)
    if share < 0.2:  # The wait is negligible.
        return None
    description = f"is slow, and the others wait for it {min(share, 1.0):.0%} of the time"
    return Blame(fault=RankFault.SLOW, ranks=[rank for rank in ranks if rank.rank == worst], description=description)


def collective_arrival_times(
    ranks: Sequence[RankSnapshot],
) -> Iterator[tuple[Sequence[RankSnapshot], Sequence[Mapping[int, float]], bool]]:
    """Yield the recent arrival times of each set of ranks that shares collectives.

    Each item holds the ranks, each collective's entry times by rank, and whether the collectives use NCCL.
    """
    calls: defaultdict[tuple[str, int], dict[int, float]] = defaultdict(dict)
    members: defaultdict[str, set[int]] = defaultdict(set)
    for rank in ranks:
        for call in rank.calls:
            if not call.is_cross_replica and call.t > rank.calls[-1].t - 60:  # Only the last minute.
                calls[call.group, call.number][rank.rank] = call.t
                members[call.group].add(rank.rank)

    collectives: defaultdict[tuple[frozenset[int], bool], list[Mapping[int, float]]] = defaultdict(list)
    for (group, _), times in calls.items():
        if len(times) == len(members[group]):
            collectives[frozenset(times), group.endswith(NCCL_SUFFIX)].append(times)

    for (peers, is_over_nccl), arrivals in collectives.items():
        if len(peers) > 1 and len(arrivals) >= 8:  # Fewer samples are not meaningful.
            yield [rank for rank in ranks if rank.rank in peers], arrivals, is_over_nccl


def find_late_rank(
    ranks: Sequence[RankSnapshot], collectives: Sequence[Mapping[int, float]], is_over_nccl: bool
) -> tuple[int, float]:
    """Return the rank that lags most, and the fraction of time that others wait for it alone.

    ``ranks`` must contain at least two ranks. The fraction is an estimate and can exceed 1.
    """
    # Each rank's delay at each collective in seconds, relative to the median arrival.
    typical = [statistics.median_low(times.values()) for times in collectives]
    delays = {
        rank.rank: [times[rank.rank] - t for times, t in zip(collectives, typical, strict=True)] for rank in ranks
    }

    late: dict[int, float] = {}
    for rank in ranks:
        seconds = delays[rank.rank]
        if is_over_nccl:
            # With NCCL, only the GPU blocks in a collective, not the CPU. A rank that is late once stays equally late
            # for the following collectives although the others waited only once, so count only increases.
            late[rank.rank] = sum(max(0.0, after - before) for before, after in pairwise(seconds))
        else:
            # Node clocks differ by a constant offset, so measure delays from the earliest arrival on the same node.
            earliest = min(min(delays[other.rank]) for other in ranks if other.node == rank.node)
            late[rank.rank] = sum(each - earliest for each in seconds)

    worst, second, *_ = sorted(late, key=lambda rank: -late[rank])
    times_of_ranks = [[times[rank.rank] for times in collectives] for rank in ranks]
    duration = statistics.median(max(times) - min(times) for times in times_of_ranks)
    return worst, (late[worst] - late[second]) / duration if duration > 0 else 0.0


# -- Stack summaries -----------------------------------------------------------------------------


def summarize_stacks(ranks: Sequence[RankSnapshot], first: Sequence[RankSnapshot] = ()) -> list[dict[str, Any]]:
    """Return one stack per line of code and state, starting with the ranks in ``first``."""
    groups: defaultdict[tuple[str, StackFrame | None], list[RankSnapshot]] = defaultdict(list)
    for rank in [*first, *ranks]:
        matching = groups[rank.trouble, rank.line]
        if rank not in matching:
            matching.append(rank)

    # Entry points of ranks and scripts. The frames from here outward are the same for all ranks.
    entry_points = ("launcher/train/rank.py", "<frozen runpy>")
    summaries = []
    for (trouble, line), matching in list(groups.items())[:8]:  # Limit the size of the event.
        frames = takewhile(lambda frame: not frame.file.endswith(entry_points), matching[0].stack)
        summaries.append(
            {
                "ranks": format_ranges(rank.rank for rank in matching),
                "trouble": trouble,
                "line": str(line) if line else "",
                "lines": [f"{frame.file}:{frame.line} in {frame.function}" for frame in frames][:40],
            }
        )
    return summaries
