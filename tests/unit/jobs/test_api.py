"""A run from Python: submitit jobs whose state is Slurm's word and whose result is the run's."""

from __future__ import annotations

import json
import subprocess
import sys
import time

import pytest
import submitit

from launcher.common.errors import BlindError
from launcher.jobs import api
from launcher.jobs.api import Run
from launcher.run import RunDir
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY
from tests.support.slurm_queue import set_task_states


@pytest.fixture
def two(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr(api, "SLURM_POLL_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(api, "REQUEUE_GRACE_SECONDS", 0.003)
    monkeypatch.setattr(api, "Slurm", lambda: Slurm(fake_run))
    monkeypatch.setattr(time, "sleep", lambda seconds: None)
    set_task_states(fake_run, "RUNNING", "PENDING")
    return Run(run)


def write(run: RunDir, replica: int, *events: dict[str, object]) -> None:
    with run.events(replica).open("a") as file:
        file.writelines(json.dumps({"t": 1.0, "replica": replica, **event}) + "\n" for event in events)


def test_each_group_is_a_submitit_job(two: Run, fake_run: FakeRun) -> None:
    first, second = two.jobs
    assert isinstance(first, submitit.Job)
    assert (first.job_id, first.state, first.done()) == ("50_0", "RUNNING", False)
    assert (second.job_id, second.state, second.done()) == ("50_1", "PENDING", False)

    set_task_states(fake_run, "CONFIGURING", "PENDING")
    assert not first.done(force_check=True)


def test_the_output_of_a_job_is_the_log_of_its_group(two: Run, run: RunDir) -> None:
    run.log(1, "out").write_text("hello\n")
    assert [job.stdout() for job in two.jobs] == [None, "hello\n"]


def test_a_job_is_cancelled_without_the_others(two: Run, fake_run: FakeRun) -> None:
    fake_run.on("scancel")
    two.jobs[1].cancel()
    assert fake_run.calls[-1] == ("scancel", "50_1")


def test_the_state_of_a_job_is_not_guessed_if_slurm_does_not_answer(two: Run, fake_run: FakeRun) -> None:
    first, _ = two.jobs
    fake_run.on("squeue", err="Unable to contact slurm controller", code=1)
    with pytest.raises(BlindError):
        first.watcher.update()


def test_the_result_of_a_job_is_how_its_group_ended(two: Run, run: RunDir, fake_run: FakeRun) -> None:
    first, second = two.jobs
    first_start = [{"kind": "launch", "attempt": 1}, {"kind": "exit", "code": 75, "reason": "x"}]
    second_start = [{"kind": "launch", "attempt": 2}, {"kind": "exit", "attempt": 2, "code": 0, "reason": "finished"}]
    write(run, 0, *first_start, *second_start)
    write(run, 1, {"kind": "launch", "attempt": 1}, {"kind": "exit", "code": 143, "reason": "TERM"})
    set_task_states(fake_run, "COMPLETED", "CANCELLED")

    assert first.result() == 2
    with pytest.raises(submitit.core.utils.FailedJobError, match="TERM"):
        second.result()


def test_a_job_of_a_cancelled_run_has_no_result(two: Run, run: RunDir, fake_run: FakeRun) -> None:
    write(run, 0, {"kind": "exit", "attempt": 1, "code": 0, "reason": "the run is cancelled", "cause": "CANCELLED"})
    set_task_states(fake_run, "COMPLETED", "COMPLETED")
    with pytest.raises(submitit.core.utils.FailedJobError, match="cancelled"):
        two.jobs[0].result()


def test_the_result_of_an_earlier_start_does_not_count(two: Run, run: RunDir, fake_run: FakeRun) -> None:
    """A full disk may lose the event of a launch, and an old copy may end late."""
    write(run, 0, {"kind": "exit", "attempt": 1, "code": 75, "reason": "x"}, {"kind": "commit", "attempt": 2},
          {"kind": "exit", "attempt": 1, "code": 143, "reason": "y"})  # fmt: skip
    set_task_states(fake_run, "FAILED", "RUNNING")
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="exited without recording a result"):
        two.jobs[0].result()


def test_one_waits_for_a_run_only_as_long_as_one_wants(two: Run) -> None:
    with pytest.raises(TimeoutError, match="is still running after 0 s"):
        two.wait(timeout=0)


def test_a_run_that_the_guardian_requeues_is_not_over(
    two: Run, run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """It asks Slurm every five seconds."""
    monkeypatch.setattr(api, "SLURM_POLL_INTERVAL_SECONDS", 5)
    monkeypatch.setattr(api, "REQUEUE_GRACE_SECONDS", 10)
    set_task_states(fake_run, "FAILED", "FAILED")
    slept: list[float] = []

    def sleep(seconds: float) -> None:
        slept.append(seconds)
        if sum(slept) == 10:
            set_task_states(fake_run, "RUNNING", "PENDING")
        if sum(slept) == 15:
            set_task_states(fake_run, "COMPLETED", "COMPLETED")
            run.finished.touch()

    monkeypatch.setattr(time, "sleep", sleep)
    assert two.wait()


def test_a_run_that_slurm_has_forgotten_is_over(two: Run, run: RunDir, fake_run: FakeRun) -> None:
    about = ("squeue", "--noheader", "--array", "--states=all")
    fake_run.on(*about, "--jobs=50", err="slurm_load_jobs error: Invalid job id specified", code=1)
    fake_run.on(*about, "--all")
    assert [job.job_id for job in two.jobs] == ["50_0", "50_1"]
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="exited without recording a result"):
        two.jobs[0].result()

    assert not two.wait()
    run.finished.touch()
    assert two.wait()


def test_the_package_gives_submit_and_pays_for_it_only_then() -> None:
    code = (
        "import sys, launcher, launcher.cli\nassert not {'submitit', 'pydantic', 'rich', 'ssl'} & set(sys.modules)\n"
        "from launcher import submit, find\nassert 'torch' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, timeout=60, check=True)
