"""A run that is told event by event, for tests."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace
from typing import Any

from launcher.common.events import Event
from launcher.monitor.state.event_handlers import MonitorNotice, apply_event
from launcher.monitor.state.run_state import RunState
from launcher.slurm import Job, Node


def planned(state: RunState, **fields: Any) -> RunState:
    """The same run with other fields of its manifest."""
    state.manifest = replace(state.manifest, **fields)
    return state


def happen(state: RunState, t: float, kind: str, replica: int | None = None, **fields: Any) -> str:
    """Tell of one event; returns what a person hears of it."""
    event = Event(t=t, kind=kind, replica=replica, fields=fields)
    return "".join(notice.text for notice in apply_event(state, event))


def quorum(state: RunState, t: float, *members: int | str, step: int = 0, **more: Any) -> str:
    """A quorum of these groups at ``step``; ``"1b"`` is another copy of group 1, at step 0."""
    entries = []
    for member in members:
        is_new = isinstance(member, str)
        entries.append((int(str(member)[0]), f"u{member}", 0 if is_new else step))
    return happen(state, t, "membership", quorum_id=state.quorum_id + 1, members=entries, **more)


def commit(state: RunState, t: float, step: int, *replicas: int, committed: bool = True) -> str:
    """These groups commit a step, or fail to."""
    told = [happen(state, t, "commit", r, rank=0, step=step, committed=committed) for r in replicas]
    return "".join(told)


def training(size: int = 2, step_seconds: float = 0.5, nodes: Sequence[str] = ()) -> RunState:
    """Groups that have trained in quorum 1 from t=100 to t=110. Each has its own node, or one of ``nodes``."""
    state = RunState(size, 1000)
    for replica in range(size):
        hosts = list(nodes) or [f"w{replica}"]
        happen(state, 90.0, "launch", replica, attempt=1, host=hosts[0], nodes=hosts)
    quorum(state, 100.0, *range(size))
    for number in range(int(10 / step_seconds)):
        commit(state, 100.0 + (number + 1) * step_seconds, number, *range(size))
    return state


def others_wait(state: RunState, since: float, *asked: int) -> RunState:
    """The same run, in which these groups have asked for the next quorum, the first of them at ``since``."""
    happen(state, since, "waiting", waited={"since": since, "requested": [*asked]})
    return state


def ended(reason: str = "was stopped by SIGTERM", **more: Any) -> RunState:
    """Group 1 of two has ended on w1 at t=111, and is missed at 112."""
    state = training()
    happen(state, 111.0, "exit", 1, attempt=1, code=1, reason=reason, **more)
    quorum(state, 112.0, 0, step=20)
    return state


def job(task: int, state: str, reason: str = "None", start: str = "") -> Job:
    """A task of array job 60."""
    number = 60 + task
    return Job(job_id=number, array_job_id=60, task=task, state=state, node="", reason=reason, start=start)


#: The task of group 1, which Slurm has requeued.
DELAYED = job(1, "PENDING", "BeginTime")


def queue(state: str, reason: str = "None", array: int = 5183502) -> str:
    """A task of group 1, as squeue prints it. The default array is that of the recorded run."""
    return f"{array}|{array}|1|{state}|w|2026-11-20T14:09:00|(null)|main|{reason}\n"


def nodes(count: int, **states: str) -> dict[str, Node]:
    """Nodes w0, w1, … that are idle, but for those named."""
    names = [f"w{number}" for number in range(count)]
    return {n: Node(name=n, state=states.get(n, "idle"), gpus=8, partitions=("main",)) for n in names}


def apply_all(state: RunState, events: Iterable[Event]) -> list[MonitorNotice]:
    """Fold events in; returns what is told of them."""
    return [notice for event in events for notice in apply_event(state, event)]


def lost(reason: str = "rank 0 was killed by SIGKILL", **more: object) -> RunState:
    """Group 1 ends at t=112, and is missed at t=113."""
    state = training()
    happen(state, 112.0, "exit", 1, attempt=1, code=1, reason=reason, **more)
    quorum(state, 113.0, 0, step=20)
    return state


def all_started_again() -> RunState:
    """Both groups were lost, and are in a quorum again."""
    state = lost()
    happen(state, 114.0, "exit", 0, attempt=1, code=1, reason="x")
    for replica in (0, 1):
        happen(state, 120.0, "launch", replica, attempt=2, host="w")
    quorum(state, 130.0, "0b", "1b")
    return state
