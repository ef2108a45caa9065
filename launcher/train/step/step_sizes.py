"""Choose and record the size of each step in a run that is elastic or replays a schedule.

`launcher.data.batch_schedule` has the rules. The schedule of the committed steps is part of the training state, so
heals and checkpoints carry it together with the weights that it produced.
"""

from __future__ import annotations

from pathlib import Path

import torch

from launcher.checkpoints.on_disk import SCHEDULE_KEY, SHORTFALL_KEY
from launcher.common.events import read_events
from launcher.common.events.event_types import BatchEvent, ResizeEvent
from launcher.common.protocol.rank_settings import RankSettings
from launcher.data.batch_schedule import ELASTIC, FIXED, MAX_ENTRIES, BatchSchedule
from launcher.train.quorum.collectives import gather_over_groups, max_over_ranks
from launcher.train.quorum.step_manager import StepManager
from launcher.train.runtime.background_read import BackgroundRead
from launcher.train.runtime.recorder import Recorder
from launcher.train.step.micro_batches import MicroBatchLoader

#: Number of replica groups that record the schedule as an event, in case one of them cannot write.
NUM_REPORTERS = 2
#: Steps between repetitions of that event.
REPORT_INTERVAL_STEPS = 500
#: While steps are smaller than a full batch, the groups check this often whether the run was scaled down. Removing a
#: group that is already lost causes no new quorum.
RESIZE_CHECK_STEPS = 100


def read_latest_resize(groups: int, settings: RankSettings) -> tuple[int, int]:
    """Return the time in milliseconds and the size of the latest `launcher scale`, or else 0 and ``groups``."""
    pattern = Path(settings.command_events_pattern)  # It has no name if no launcher started this rank.
    paths = pattern.parent.glob(pattern.name) if pattern.name else ()
    events = (event for path in paths for event in read_events(path.read_bytes()))
    resizes = [(round(1000 * event.t), int(event.replicas)) for event in events if isinstance(event, ResizeEvent)]
    return max(resizes, default=(0, groups))


def create_step_sizes(
    setting: str, batches: MicroBatchLoader, recorder: Recorder, groups: int, settings: RankSettings
) -> StepSizes:
    """Return the schedule for a value of ``training.batch_schedule``. ``groups`` is the run's initial size."""
    return StepSizes() if setting == FIXED else VariableStepSizes(setting, batches, recorder, groups, settings)


class StepSizes:
    """A fixed batch, which needs no state, agreement or report. `VariableStepSizes` describes the methods."""

    may_vary = False

    def __init__(self) -> None:
        self.state: dict[str, torch.Tensor] = {}

    def forget_earlier_run(self) -> None: ...
    def confirm_if_due(self, manager: StepManager, *, is_new_quorum: bool) -> None: ...
    def start_step(self, step: int, groups: int, group: int) -> None: ...
    def on_step_committed(self, steps: int) -> None: ...
    def print_schedule(self) -> None: ...


class VariableStepSizes(StepSizes):
    """Sets the size of each step in the loader, and keeps the replica groups on the same schedule."""

    may_vary = True

    def __init__(
        self, setting: str, batches: MicroBatchLoader, recorder: Recorder, groups: int, settings: RankSettings
    ) -> None:
        """Start with an empty schedule. ``groups`` is the run's initial size."""
        self._planned = None if setting == ELASTIC else BatchSchedule.parse(setting, batches.count)
        """The schedule to replay, or None in an elastic run."""
        self._batches = batches
        self._recorder = recorder
        self._resizes = BackgroundRead(lambda: read_latest_resize(groups, settings), (0, groups))
        self._resize = 0, groups
        """The result of `read_latest_resize` on which the groups agreed."""
        self._is_reported = False

        self.committed = BatchSchedule(batches.count)
        self._entries = torch.zeros(MAX_ENTRIES, 2, dtype=torch.int64)
        self._shortfall = torch.zeros((), dtype=torch.int64)
        self.state = {SCHEDULE_KEY: self._entries, SHORTFALL_KEY: self._shortfall}
        """The entries of `committed`, padded with zeros, and the `DataPosition.shortfall` after the latest step. A heal
        or a checkpoint overwrites these tensors."""

    def forget_earlier_run(self) -> None:
        """Discard the schedule in the run's initial checkpoint, which the position in the data already accounts for."""
        self._entries.zero_()
        self._shortfall.fill_(self._batches.phase.start.shortfall)

    def confirm_if_due(self, manager: StepManager, *, is_new_quorum: bool) -> None:
        """Adopt a healed or loaded state, and agree with the other groups on the size of the run.

        All ranks of all groups must call this before each step. It usually communicates only in a new quorum.

        Raises:
            StepFailedError: Another group is lost.
        """
        step = manager.current_step()
        is_reduced = self._planned is None and self.committed.size(step) < self.committed.full
        if not (is_new_quorum or (is_reduced and step % RESIZE_CHECK_STEPS == 0)):
            return

        rows = self._entries[self._entries[:, 1] > 0].tolist()
        self._batches.schedule = self.committed = BatchSchedule(self.committed.full, tuple(map(tuple, rows)))
        self._is_reported &= not is_new_quorum

        group = manager.participating_rank()
        is_reader = self._planned is None and group < NUM_REPORTERS and self._recorder.rank == 0
        # Only the reader contributes, so the maximum is a broadcast.
        resized_at, groups = max_over_ranks(*(self._resizes.refresh() if is_reader else (0, 0)))
        known = gather_over_groups(manager, *max(self._resize, (resized_at, groups)))
        self._resize = max((resized_at, groups) for resized_at, groups in known)

    def start_step(self, step: int, groups: int, group: int) -> None:
        """Set the size of ``step`` in the loader, and record the schedule as an event if that is due.

        ``groups`` is the number of participating groups, and ``group`` is this group's index among them. The event
        includes this step before it is committed. If the step fails, the event of the next quorum replaces it.
        """
        if self._planned is None:
            schedule = self.committed.with_elastic_step(step, groups, target=self._resize[1])
        else:
            schedule = self.committed.with_step(step, self._planned.size(step))
        self._batches.schedule = schedule

        is_due = schedule is not self.committed or not self._is_reported or step % REPORT_INTERVAL_STEPS == 0
        if is_due and group < NUM_REPORTERS and self._recorder.rank == 0:
            self._recorder.record(BatchEvent(schedule=str(schedule)))
        self._is_reported = True

    def on_step_committed(self, steps: int) -> None:
        """Add the step that `start_step` began to the training state, now that ``steps`` steps are complete."""
        schedule = self._batches.schedule
        self._shortfall.fill_(self._batches.shortfall_samples(steps))
        if schedule is self.committed:
            return
        self.committed = schedule
        self._entries[len(schedule.entries) - 1] = torch.tensor(schedule.entries[-1])
        if self._recorder.rank == 0 and schedule.entries != ((steps - 1, schedule.full),):
            print(f"from step {steps}, a step has {schedule.size(steps)} of {schedule.full} micro-batches", flush=True)
            if self._planned is None and schedule.is_at_capacity:
                print("the batch schedule is full, so the batch stays fixed until the run is resumed", flush=True)

    def print_schedule(self) -> None:
        print(f"batch schedule of this run: {self.committed}", flush=True)
