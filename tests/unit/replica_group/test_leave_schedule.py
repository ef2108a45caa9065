"""The launchers of an array leave in turn before a time limit, with the notice that real runs use."""

from __future__ import annotations

import contextlib
import signal
import time
from collections.abc import Callable

import pytest

from launcher.config.setting_layers import read_task_settings
from launcher.node.exit_diagnosis import Failure
from launcher.node.task_context import TaskContext
from launcher.replica_group import leave_requests, task_requeue, trainer_workload
from launcher.replica_group.lighthouse_link import LighthouseLink
from launcher.replica_group.outcomes import REQUEUE_EXIT_CODE
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.task import run_attempts
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST

STEP_SECONDS = 11


class Ranks:
    """Ranks that get the notice at time 0, and complete a step in each poll. They also serve as the clock."""

    time = staticmethod(time.time)

    def __init__(self) -> None:
        self.now = -3600
        self.handlers: dict[int, Callable[..., None]] = {}
        self._has_left = False

    def monotonic(self) -> float:
        return self.now

    def poll(self, seconds: float = 0.0) -> list[Failure] | None:
        if self._has_left:
            return []
        if self.now < 0:
            self.now = 0
            self.handlers[signal.SIGUSR2](signal.SIGUSR2, None)
        self.now += STEP_SECONDS
        return None

    def leave(self) -> None:
        self._has_left = True


@pytest.mark.parametrize(("replica", "seconds"), [(0, 60), (1, 360), (2, 0), (3, 300)])
def test_groups_leave_in_turn_during_a_notice_of_ten_minutes(
    run: RunDir, fake_run: FakeRun, replica: int, seconds: int
) -> None:
    fake_run.on("squeue", out="2099-01-01T00:00:00\n")
    fake_run.on("scontrol", "requeue", f"50_{replica}")
    env = {"TFT_DEVICE": "cpu", "TFT_TIME_LIMIT_NOTICE": "600"}
    context = TaskContext(
        settings=read_task_settings(env),
        run=run,
        manifest=MANIFEST,
        replica=replica,
        nodes=("w0",),
        task_id=f"50_{replica}",
        slurm=Slurm(fake_run),
    )
    ranks = Ranks()

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(signal, "signal", ranks.handlers.__setitem__)
        patch.setattr(leave_requests, "time", ranks)
        patch.setattr(task_requeue, "REQUEUE_TIMEOUT_SECONDS", 0.01)
        patch.setattr(trainer_workload, "launch_ranks", lambda spec: contextlib.nullcontext([ranks]))
        assert run_attempts(context, env, LighthouseLink(context, print)) == REQUEUE_EXIT_CODE

    assert seconds < ranks.now <= seconds + STEP_SECONDS
