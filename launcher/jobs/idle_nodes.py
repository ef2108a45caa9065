"""Replica groups on nodes that nobody else needs at the moment.

The result of a run does not depend on the number of its groups. So a run may grow into idle nodes, and give them back.
Its owner says how many groups it has in any case (``replicas``), and how many it may have (``up_to``). Those in between
are an array of their own, which others may push aside: Slurm ends such a task and puts it back into the queue
(preemption).
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from launcher.common.errors import KitError, UsageError
from launcher.common.plan import SEMI_SYNC
from launcher.settings import Settings
from launcher.slurm import Slurm

#: Other jobs of the same priority go first.
LOW_PRIORITY_FLAG = "--nice=1000000"


def check_idle_settings(settings: Settings) -> None:
    if not settings.up_to:
        if settings.idle_flags:
            raise UsageError("--idle-flags are for replica groups on idle nodes: say how many with --up-to")
        return

    if settings.up_to <= settings.replicas:
        raise UsageError(
            f"--up-to {settings.up_to} counts all replica groups of the run: it must be more than --replicas "
            f"({settings.replicas})"
        )
    if settings.kind.is_user_code or settings.method in SEMI_SYNC:
        what = "a script of your own" if settings.kind.is_user_code else settings.method
        raise UsageError(f"with {what}, replica groups share the data, and none can join later: leave out --up-to")


def extra_sbatch_flags(settings: Settings) -> list[str]:
    """What sbatch is told of such groups only. It takes the last one of two equal flags."""
    return [LOW_PRIORITY_FLAG, *settings.idle_flags] if settings.up_to else []


def idle_array_flags(settings: Settings, usual: Sequence[str]) -> list[str]:
    """All flags of sbatch for such groups. ``usual``: those of the others."""
    kept = [flag for flag in usual if not flag.startswith("--array=")]
    return [*kept, *extra_sbatch_flags(settings), f"--array={settings.replicas}-{settings.up_to - 1}"]


def preemption_warnings(settings: Settings, slurm: Slurm) -> Iterator[str]:
    """What a person should know before others have to wait for their nodes."""
    yield (f"replica groups {settings.replicas} to {settings.up_to - 1} use idle nodes, and can be preempted")

    try:
        takes_back = slurm.has_preemption()
    except KitError:
        return

    has_limit = any(re.match(r"--time\b", flag) for flag in settings.idle_flags)
    if not takes_back and not has_limit:
        yield (
            "this Slurm has no preemption (PreemptType): other jobs wait until these groups reach their "
            "time limit. Set a short one: --idle-flags=--time=1:00:00"
        )
