"""Build snapshots for the guardian's rules and read its decisions."""

from __future__ import annotations

import time
from typing import Any

from launcher.lighthouse.log_parser import QuorumWait
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.recovery.guardian_rules import required_actions
from launcher.slurm import Job
from tests.support.events import nodes, quorum, training


def actions(state: RunState, now: float, *jobs: Job, **more: Any) -> list[tuple[str, int]]:
    slurm = ClusterStatus(queried_at=now, jobs=jobs, nodes=more.pop("nodes", nodes(3)))
    state.waiting = more.pop("waiting", QuorumWait())
    seen = Snapshot(state=state, now=now, slurm=slurm, **more)
    return [(action.kind, action.replica) for action in required_actions(seen)]


def silent() -> RunState:
    """Group 1 is missed at t=112, and has said nothing."""
    state = training()
    quorum(state, 112.0, 0, step=20)
    return state


def local(t: float) -> str:
    """A time as Slurm writes it."""
    return time.strftime("%Y-%m-%dT%H:%M:%S", time.localtime(t))
