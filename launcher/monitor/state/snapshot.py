"""All that is known of a run at one moment. Findings and the guardian decide by this alone."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from types import MappingProxyType
from typing import NamedTuple

from launcher.monitor.state.run_state import RunState
from launcher.slurm import Job, Node


class ClusterStatus(NamedTuple):
    """What Slurm says of a run, and how its lighthouse and its disk are."""

    queried_at: float = 0.0
    """When it was asked, Unix seconds."""
    jobs: Sequence[Job] = ()
    """The tasks of the run. None, if Slurm does not answer."""
    nodes: Mapping[str, Node] = MappingProxyType({})
    problem: str = ""
    lighthouse_error: str = ""
    """Why the lighthouse of the run does not answer."""
    disk_error: str = ""
    """Why nothing can be written into the folder of the run."""
    moved_from: str = ""
    """Where that folder was when its tasks began, if they do not find it there."""


@dataclass(frozen=True, slots=True, kw_only=True)
class Snapshot:
    """All that is known of a run at one moment."""

    state: RunState
    now: float
    """When to judge the run: one that has ended, at its end."""
    wall_time: float = -math.inf
    slurm: ClusterStatus = field(default_factory=ClusterStatus)
    read_errors: Mapping[str, str] = field(default_factory=dict)
    """What cannot be read or asked, with why."""
    clock_offsets: Mapping[str, float] = field(default_factory=dict)
    """Logs whose times were wrong, and by how many seconds."""
    logs_without_events: Sequence[str] = ()
    """Logs in which nothing was found."""
    lighthouse_error: str = ""
    """Why the lighthouse has not answered for a while."""
    may_lack_events: bool = False
    """Whether events were held up until just now, or the disk is full: nobody knows how the replica groups stand."""
    has_ended: bool = False

    @property
    def has_unreadable_logs(self) -> bool:
        """Whether a log cannot be read. (That Slurm does not answer hides nothing that a replica group says.)"""
        return any(name != "Slurm" for name in self.read_errors)

    @property
    def run(self) -> str:
        return self.state.manifest.run
