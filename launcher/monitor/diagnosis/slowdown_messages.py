"""Why a run is slower than it was, in words, and what to do about it."""

from __future__ import annotations

from launcher.monitor.diagnosis.slowdowns import Slowdown
from launcher.monitor.display.formatting import format_time

#: What a group does, and where to look, by what takes longer.
SINGLE_GROUP_MESSAGES = {
    "read": ("reads data for {}", "look at its disk, and at its connection to the file system with the token files"),
    "compute": (
        "computes for {}",
        "look there for thermal throttling and other processes, or `move` it to another node",
    ),
    "processors": ("waits for processors, and computes for {}", "look there for other processes (`top`)"),
    "other": ("needs {} between two steps", "`stacks` shows what it does"),
    "exchange": (
        "sends slowly, and the exchange takes {}",
        "look at the speed and the errors of its network card, its cable and its switch",
    ),
}
#: What is slow, and what to do, if all groups have it, or nobody knows which.
ALL_GROUPS_MESSAGES = {
    "read": (
        "all replica groups read data for {}",
        "look at the file system with the token files, and who else uses it",
    ),
    "compute": ("all replica groups compute for {}", "look for other processes, and for thermal or power throttling"),
    "processors": ("all replica groups wait for processors, and compute for {}", "look for other processes (`top`)"),
    "other": ("all replica groups need {} between two steps", "`stacks` shows what they do"),
    "exchange": ("the exchange of gradients takes {}", "look at the network between the nodes, and who else uses it"),
}


def describe_slowdown(change: Slowdown, now: float) -> str:
    is_old = now - change.since > 12 * 3600
    return f"{change.relative_increase:.0%} slower since {format_time(change.since, date=is_old)}: {describe_cause(change)}"


def describe_cause(change: Slowdown) -> str:
    now, before = (f"{max(0.01, seconds):.2g} s" for seconds in (change.now, change.before))
    spent = f"{now} a step, before {before}"
    who = "" if change.replica is None else f"replica {change.replica} on {change.host}"
    if change.part == "save":
        return (
            f"{who} needs {now}, before {before}, to save a checkpoint. Look there for other "
            "processes that use the memory"
        )

    does, advice = (SINGLE_GROUP_MESSAGES if who else ALL_GROUPS_MESSAGES)[change.part]
    return f"{who} {does.format(spent)}. {advice[0].upper()}{advice[1:]}".strip()
