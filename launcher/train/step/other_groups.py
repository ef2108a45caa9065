"""Determine from the events of the other replica groups whether they can read the data that this group cannot."""

from __future__ import annotations

import time
from collections import defaultdict
from pathlib import Path
from typing import NamedTuple

from launcher.common.events import read_events
from launcher.common.events.event_types import BusyEvent, CommitEvent, ExitEvent, LaunchEvent, ProgressEvent
from launcher.common.files import read_last_bytes
from launcher.common.logs import ignore_errors
from launcher.common.protocol.hang_timeouts import DATA_RETRY, GROUP_START_TIMEOUT_SECONDS
from launcher.run.directory import RunDir
from launcher.train.quorum.collectives import max_over_ranks
from launcher.train.rank import StopRequest
from launcher.train.runtime.recorder import Recorder

#: One step proves nothing, because its samples may have been read earlier, or an elastic step may be too small to
#: reach the missing file.
REQUIRED_STEPS = 2
POLL_INTERVAL_SECONDS = 2.0
#: How much of the end of each group's event log a poll reads.
TAIL_BYTES = 1 << 18


class CompletedStep(NamedTuple):
    number: int
    t: float


def wait_for_steps_of_others(recorder: Recorder, stop_request: StopRequest) -> int:
    """Return the step of another group once it has trained further, or 0 once none can. All ranks must call this.

    Only new steps count, because a group that has lost its node leaves no record of that. The wait for such a group
    ends when its replacement would have started.
    """
    deadline = time.monotonic() + GROUP_START_TIMEOUT_SECONDS
    step_times: dict[int, set[float]] = defaultdict(set)
    with recorder.busy(DATA_RETRY):
        while True:
            training = _training_groups(recorder) if recorder.rank == 0 else {}
            for replica, step in training.items():
                step_times[replica].add(step.t)
            new_steps = [step.number for replica, step in training.items() if len(step_times[replica]) > REQUIRED_STEPS]

            new_step, may_progress, must_stop = max_over_ranks(
                max(new_steps, default=0),
                bool(training),
                stop_request.is_set or time.monotonic() > deadline,
            )
            if new_step or must_stop or not may_progress:
                return new_step
            time.sleep(POLL_INTERVAL_SECONDS)


def _training_groups(recorder: Recorder) -> dict[int, CompletedStep]:
    """Map each other group that appears to be training to its latest step."""
    if recorder.path is None:
        return {}
    run = RunDir(Path(recorder.path).parent)
    groups = {}
    with ignore_errors(OSError):  # Without the run directory, there is no evidence against this node.
        for replica in set(run.replicas_with_logs()) - {recorder.replica}:
            if step := _latest_step(run.events(replica)):
                groups[replica] = step
    return groups


def _latest_step(log: Path) -> CompletedStep | None:
    """Return a group's latest step, or None if it has exited or has failed to read its data since."""
    latest: CompletedStep | None = None
    for event in read_events(read_last_bytes(log, TAIL_BYTES)):
        match event:
            case ProgressEvent(titan_step=int(step)):
                latest = CompletedStep(step, event.t)
            case CommitEvent(committed=True):  # LocalSGD and DiLoCo commit syncs, whose count is below the step.
                previous = latest.number if latest else 0
                latest = CompletedStep(max(previous, event.step + 1), event.t)
            case ExitEvent() | LaunchEvent():
                latest = None
            case BusyEvent() if event.what == DATA_RETRY:
                latest = None
    return latest
