"""Runs on Slurm whose steps torchtitan's own trainer computes."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.tools.sandbox import Sandbox
from launcher.train.injected_faults import HANG
from tests.support.slurm_training import LiveRun, recorded_results, shell, start_run
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

__all__ = ["shell"]
pytestmark = [pytest.mark.slurm, pytest.mark.release, pytest.mark.timeout(400)]


@pytest.fixture
def going(shell: Workspace, sandbox: Sandbox) -> Iterator[LiveRun]:
    saves = "--training.steps=5000 --checkpoint.enable --checkpoint.interval=5000"
    settings = {"TFT_TRAINER": "torchtitan", "TFT_EXTRA_ARGS": saves, "TFT_TIME_LIMIT_NOTICE": "4"}
    with start_run(shell.with_env(settings), sandbox) as going:
        yield going


def test_lost_groups_come_back_and_nothing_is_lost_if_all_must_leave(going: LiveRun, sandbox: Sandbox) -> None:
    going.recover_from(lambda: going.rank(1).kill())
    assert going.recover_from(lambda: going.rank(0).send_signal(HANG), replica=0).why.startswith("hang")
    node = going.state.groups[1].host
    lost = going.recover_from(lambda: sandbox.slurm().set_node_state(node, "DOWN", "test"))
    sandbox.slurm().set_node_state(node, "RESUME")
    assert lost.why == "node down"

    going.wait_for_full_quorum()
    tasks = [f"{going.run.array_job_id}_{replica}" for replica in (0, 1)]
    going.workspace.sh("scancel", "--batch", "--signal=USR2", *tasks)  # as Slurm near a time limit
    eventually(lambda: list_checkpoints(going.run.checkpoints), 60, "the state is saved")
    ((step, _),) = list_checkpoints(going.run.checkpoints)
    eventually(lambda: going.state.step > step, 90, "they go on")
    trained = [log.read_text().count(f" step: {step:2} ") for log in map(going.run.log, (0, 1), ("out", "out"))]
    assert max(trained) == 1, "no step is done again"


def test_groups_of_two_nodes_validate_and_save(shell: Workspace, sandbox: Sandbox) -> None:
    validates = "--validation.enable --validation.dataset=debug --validation.seq_len=32 --validation.freq=5"
    steps = ("--training.steps=5000", "--validation.steps=2", "--checkpoint.enable", "--checkpoint.interval=20")
    words = ("--nodes-per-replica=2", "--trainer=torchtitan", "--", *validates.split(), *steps)
    with start_run(shell, sandbox, submit=words) as going:
        going.recover_from(lambda: going.rank(1, node=1).kill())
        eventually(lambda: list_checkpoints(going.run.checkpoints), 60, "the state is saved")
        losses = recorded_results(going.run)["loss"]
    assert all(len(found) == 1 for found in losses.values())
    assert "validation loss of debug after step 5: " in going.run.log(0, "out").read_text()
