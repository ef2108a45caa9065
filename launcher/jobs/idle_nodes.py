"""Extra replica groups that run on otherwise idle nodes.

With the built-in trainer and a method that exchanges gradients at every step, a run's result does not depend on its
number of groups, so the run can grow onto idle nodes and release them again. The user sets the guaranteed number of
groups (``replicas``) and the maximum (``up_to``). The extra groups form a separate, low-priority job array, whose tasks
Slurm can requeue if the cluster has preemption enabled.
"""

from __future__ import annotations

import re
from collections.abc import Iterator, Sequence

from launcher.common.errors import KitError, UsageError
from launcher.config.settings import Settings
from launcher.run.training_plan import SEMI_SYNC
from launcher.slurm.commands import Slurm

#: Lets other jobs of the same priority start first.
LOW_PRIORITY_FLAG = "--nice=1000000"


def check_idle_settings(settings: Settings) -> None:
    """Validate ``--up-to`` and ``--idle-flags``."""
    if not settings.up_to:
        if settings.idle_flags:
            raise UsageError(
                "--idle-flags applies only to replica groups on idle nodes: set the maximum number of groups with "
                "--up-to"
            )
        return

    if settings.up_to <= settings.replicas:
        raise UsageError(
            f"--up-to {settings.up_to} is the total number of replica groups, so it must be greater than --replicas "
            f"({settings.replicas})"
        )
    if settings.kind.is_user_code or settings.method in SEMI_SYNC:
        what = "a custom script" if settings.kind.is_user_code else settings.method
        raise UsageError(
            f"with {what}, the data is split among the initial replica groups, so none can join later: remove --up-to"
        )


def extra_sbatch_flags(settings: Settings) -> list[str]:
    """Return the additional sbatch flags for groups on idle nodes.

    Append them to the other flags, because sbatch uses a flag's last value.
    """
    return [LOW_PRIORITY_FLAG, *settings.idle_flags] if settings.up_to else []


def idle_array_flags(settings: Settings, main_flags: Sequence[str]) -> list[str]:
    kept = [flag for flag in main_flags if not flag.startswith("--array=")]
    return [*kept, *extra_sbatch_flags(settings), f"--array={settings.replicas}-{settings.up_to - 1}"]


def preemption_warnings(settings: Settings, slurm: Slurm) -> Iterator[str]:
    """Describe whether the groups on idle nodes can be preempted. ``up_to`` must be set."""
    yield (f"replica groups {settings.replicas} to {settings.up_to - 1} use idle nodes, and can be preempted")

    try:
        has_preemption = slurm.has_preemption()
    except KitError:
        return

    has_limit = any(re.match(r"--time\b", flag) for flag in settings.idle_flags)
    if not has_preemption and not has_limit:
        yield (
            "preemption is disabled on this cluster (PreemptType), so other jobs must wait until these groups reach "
            "their time limit. Set a short limit: --idle-flags=--time=1:00:00"
        )
