"""Runs on Slurm that use torchtitan's trainer for the training step."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.tools.sandbox import Sandbox
from launcher.train.runtime.injected_faults import HANG
from tests.support.slurm_training import LiveRun, recorded_results, start_run
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.slurm, pytest.mark.release, pytest.mark.timeout(400)]


@pytest.fixture
def live_run(shell: Workspace, sandbox: Sandbox) -> Iterator[LiveRun]:
    saves = "--training.steps=5000 --checkpoint.enable --checkpoint.interval=5000"
    settings = {"TFT_TRAINER": "torchtitan", "TFT_EXTRA_ARGS": saves, "TFT_TIME_LIMIT_NOTICE": "4"}
    with start_run(shell.with_env(settings), sandbox) as run:
        yield run


def test_torchtitan_trainer_recovers_from_failures_and_saves_and_resumes_at_time_limit(
    live_run: LiveRun, sandbox: Sandbox
) -> None:
    live_run.recover_from(lambda: live_run.rank(1).kill())
    assert live_run.recover_from(lambda: live_run.rank(0).send_signal(HANG), replica=0).why.startswith("hang")
    node = live_run.state.groups[1].host
    lost = live_run.recover_from(lambda: sandbox.slurm().set_node_state(node, "DOWN", "test"))
    sandbox.slurm().set_node_state(node, "RESUME")
    assert lost.why == "node down"

    live_run.wait_for_full_quorum()
    tasks = [f"{live_run.run.array_job_id}_{replica}" for replica in (0, 1)]
    live_run.workspace.sh("scancel", "--batch", "--signal=USR2", *tasks)  # Slurm sends this before a time limit.
    eventually(lambda: list_checkpoints(live_run.run.checkpoints), 60, "a checkpoint is saved")
    ((step, _),) = list_checkpoints(live_run.run.checkpoints)
    eventually(lambda: live_run.state.step > step, 90, "training resumes")
    step_counts = [log.read_text().count(f" step: {step:2} ") for log in map(live_run.run.log, (0, 1), ("out", "out"))]
    assert max(step_counts) == 1, "no step may be repeated"


def test_torchtitan_trainer_with_two_node_groups_recovers_from_killed_rank_validates_and_saves(
    shell: Workspace, sandbox: Sandbox
) -> None:
    validation_flags = "--validation.enable --validation.dataset=debug --validation.seq_len=32 --validation.freq=5"
    flags = ("--training.steps=5000", "--validation.steps=2", "--checkpoint.enable", "--checkpoint.interval=20")
    arguments = ("--nodes-per-replica=2", "--trainer=torchtitan", "--", *validation_flags.split(), *flags)
    with start_run(shell, sandbox, submit=arguments) as live_run:
        live_run.recover_from(lambda: live_run.rank(1, node=1).kill())
        eventually(lambda: list_checkpoints(live_run.run.checkpoints), 60, "a checkpoint is saved")
        losses = recorded_results(live_run.run)["loss"]
    assert all(len(values) == 1 for values in losses.values())
    assert "validation loss of debug after step 5: " in live_run.run.log(0, "out").read_text()
