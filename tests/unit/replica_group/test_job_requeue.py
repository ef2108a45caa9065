"""`launcher run` neither excludes the only nodes that its job may use, nor waits for Slurm commands that it lacks."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.config.settings import Settings
from launcher.node.task_context import TaskContext
from launcher.replica_group.job_requeue import JobRequeue
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep
from tests.support.runs import MANIFEST


def job_requeue(run: RunDir, slurm: Slurm) -> JobRequeue:
    return JobRequeue(TaskContext(Settings(), run, MANIFEST, 0, ("w0",), "50", slurm), {})


@pytest.mark.parametrize("field", ["Reservation=team", "ReqNodeList=w0", "Features=ib"])
@pytest.mark.parametrize("is_accepted", [False, True])
def test_requeue_with_reservation_nodelist_or_features_excludes_node_only_if_sbatch_test_passes(
    run: RunDir, fake_run: FakeRun, field: str, is_accepted: bool
) -> None:
    shown = f"JobState=RUNNING Requeue=1 BatchFlag=1 StartTime=2026-01-01T00:00:00 NumNodes=1 {field}"
    fake_run.on("scontrol", "show", "job", out=shown)
    fake_run.on("sinfo", out="main*|w0|alloc|gpu:8\nmain*|w1|idle|gpu:8\n")
    fake_run.on("sbatch", "--test-only", code=0 if is_accepted else 1)
    fake_run.on("srun")
    assert job_requeue(run, Slurm(fake_run)).requeue(["w0"])
    assert ("ExcNodeList=w0" in fake_run.calls[-1][-1]) is is_accepted


def test_job_requeue_is_marked_impossible_without_retries_if_scontrol_is_missing(
    run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replace_sleep(monkeypatch, lambda seconds: pytest.fail("a missing program must not be retried"))
    slurm = Slurm(env={"PATH": str(tmp_path)})
    checked, unchecked = job_requeue(run, slurm), job_requeue(run, slurm)
    checked.check_job(is_requested=False)
    assert not checked.is_possible
    assert not unchecked.requeue(["w0"])
    assert not unchecked.is_possible
