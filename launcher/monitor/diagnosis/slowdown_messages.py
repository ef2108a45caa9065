"""Format a slowdown as a message that gives its cause and what to check."""

from __future__ import annotations

from launcher.common.errors import LAUNCHER
from launcher.common.formatting import format_time
from launcher.tracking.state.slowdowns import Slowdown

#: Symptom and advice for a slowdown caused by one group, keyed by `Slowdown.part`.
SINGLE_GROUP_MESSAGES = {
    "read": ("reads data for {}", "check its disk and its connection to the file system that holds the token files"),
    "compute": (
        "computes for {}",
        "check for thermal throttling and other processes, or move the group to another node",
    ),
    "processors": ("is waiting for CPUs and computes for {}", "check the node for other processes (`top`)"),
    "other": ("spends {} between steps", "run `{}` to see what it is doing"),
    "exchange": (
        "sends slowly, and the exchange takes {}",
        "check the link speed and error counters of its network card, cable and switch",
    ),
}
#: Symptom and advice for a slowdown that affects all groups, or whose source is unknown.
ALL_GROUPS_MESSAGES = {
    "read": ("all replica groups read data for {}", "check the load on the file system that holds the token files"),
    "compute": ("all replica groups compute for {}", "check for other processes and for thermal or power throttling"),
    "processors": ("all replica groups are waiting for CPUs and compute for {}", "check for other processes (`top`)"),
    "other": ("all replica groups spend {} between steps", "run `{}` to see what they are doing"),
    "exchange": ("the gradient exchange takes {}", "check the load on the network between the nodes"),
}


def describe_slowdown(slowdown: Slowdown, now: float, run: str) -> str:
    is_old = now - slowdown.since > 12 * 3600
    return (
        f"{slowdown.relative_increase:.0%} slower since {format_time(slowdown.since, date=is_old)}: "
        f"{describe_cause(slowdown, run)}"
    )


def describe_cause(slowdown: Slowdown, run: str) -> str:
    """Describe the slow phase and what to check."""
    now = _format_seconds(slowdown.now)
    before = _format_seconds(slowdown.before)
    spent = f"{now} per step (previously {before})"
    group_label = "" if slowdown.replica is None else f"replica {slowdown.replica} on {slowdown.host}"
    if slowdown.part == "save":
        return (
            f"{group_label} takes {now} (previously {before}) to save a checkpoint. Check the node for other "
            "processes that use its memory"
        )

    messages = ALL_GROUPS_MESSAGES if slowdown.replica is None else SINGLE_GROUP_MESSAGES
    symptom, advice = messages[slowdown.part]
    advice = advice.format(f"{LAUNCHER} stacks {run}")
    return f"{group_label} {symptom.format(spent)}. {advice[0].upper()}{advice[1:]}".strip()


def _format_seconds(seconds: float) -> str:
    return f"{max(0.01, seconds):.2g} s"
