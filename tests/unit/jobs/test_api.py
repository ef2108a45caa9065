"""The Python API presents each replica group of a run as a submitit job."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest
import submitit

from launcher.common.errors import QueryError
from launcher.jobs import api
from launcher.jobs.api import Run
from launcher.monitor.display.follow import print_status
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.watcher import Watcher
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep
from tests.support.paths import REPOSITORY
from tests.support.runs import MANIFEST
from tests.support.slurm_queue import set_task_states


@pytest.fixture
def submitted_run(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> Run:
    monkeypatch.setattr(api, "SLURM_POLL_INTERVAL_SECONDS", 0.001)
    monkeypatch.setattr(api, "REQUEUE_GRACE_SECONDS", 0.003)
    monkeypatch.setattr(api, "Slurm", lambda: Slurm(fake_run))
    replace_sleep(monkeypatch, lambda seconds: None)
    set_task_states(fake_run, "RUNNING", "PENDING")
    return Run(run)


def write_events(run: RunDir, replica: int, *events: dict[str, object]) -> None:
    with run.events(replica).open("a") as file:
        file.writelines(json.dumps({"t": 1.0, "replica": replica, **event}) + "\n" for event in events)


def test_each_replica_group_is_a_submitit_job(submitted_run: Run, fake_run: FakeRun) -> None:
    first, second = submitted_run.jobs
    assert isinstance(first, submitit.Job)
    assert (first.job_id, first.state, first.done()) == ("50_0", "RUNNING", False)
    assert (second.job_id, second.state, second.done()) == ("50_1", "PENDING", False)

    set_task_states(fake_run, "CONFIGURING", "PENDING")
    assert not first.done(force_check=True)


def test_submitit_job_stdout_is_the_replica_group_log(submitted_run: Run, run: RunDir) -> None:
    run.log(1, "out").write_text("hello\n")
    assert [job.stdout() for job in submitted_run.jobs] == [None, "hello\n"]


def test_submitit_job_cancel_affects_only_its_own_task(submitted_run: Run, fake_run: FakeRun) -> None:
    fake_run.on("scancel")
    submitted_run.jobs[1].cancel()
    assert fake_run.calls[-1] == ("scancel", "50_1")


def test_submitit_job_update_raises_if_slurm_is_unreachable(submitted_run: Run, fake_run: FakeRun) -> None:
    first, _ = submitted_run.jobs
    fake_run.on("squeue", err="Unable to contact slurm controller", code=1)
    with pytest.raises(QueryError):
        first.watcher.update()


def test_submitit_job_result_returns_attempt_count_on_success_and_raises_with_exit_reason_on_failure(
    submitted_run: Run, run: RunDir, fake_run: FakeRun
) -> None:
    first, second = submitted_run.jobs
    first_attempt = [{"kind": "launch", "attempt": 1}, {"kind": "exit", "code": 75, "reason": "x"}]
    second_attempt = [{"kind": "launch", "attempt": 2}, {"kind": "exit", "attempt": 2, "code": 0, "reason": "finished"}]
    write_events(run, 0, *first_attempt, *second_attempt)
    write_events(run, 1, {"kind": "launch", "attempt": 1}, {"kind": "exit", "code": 143, "reason": "TERM"})
    set_task_states(fake_run, "COMPLETED", "CANCELLED")

    assert first.result() == 2
    with pytest.raises(submitit.core.utils.FailedJobError, match="TERM"):
        second.result()


def test_submitit_job_result_raises_for_cancelled_run(submitted_run: Run, run: RunDir, fake_run: FakeRun) -> None:
    write_events(
        run, 0, {"kind": "exit", "attempt": 1, "code": 0, "reason": "the run is cancelled", "cause": "CANCELLED"}
    )
    set_task_states(fake_run, "COMPLETED", "COMPLETED")
    with pytest.raises(submitit.core.utils.FailedJobError, match="cancelled"):
        submitted_run.jobs[0].result()


def test_submitit_job_result_ignores_exits_of_earlier_attempts(
    submitted_run: Run, run: RunDir, fake_run: FakeRun
) -> None:
    """A full disk may lose a launch event, and an earlier attempt may exit late."""
    write_events(run, 0, {"kind": "exit", "attempt": 1, "code": 75, "reason": "x"}, {"kind": "commit", "attempt": 2},
          {"kind": "exit", "attempt": 1, "code": 143, "reason": "y"})  # fmt: skip
    set_task_states(fake_run, "FAILED", "RUNNING")
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="exited without recording a result"):
        submitted_run.jobs[0].result()


def test_run_wait_raises_after_timeout(submitted_run: Run) -> None:
    with pytest.raises(TimeoutError, match="is still running after 0 s"):
        submitted_run.wait(timeout=0)


def test_run_wait_keeps_waiting_while_failed_tasks_may_still_be_requeued(
    submitted_run: Run, run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The guardian polls Slurm every five seconds."""
    monkeypatch.setattr(api, "SLURM_POLL_INTERVAL_SECONDS", 5)
    monkeypatch.setattr(api, "REQUEUE_GRACE_SECONDS", 10)
    set_task_states(fake_run, "FAILED", "FAILED")
    sleeps: list[float] = []

    def sleep(seconds: float) -> None:
        sleeps.append(seconds)
        if sum(sleeps) == 10:
            set_task_states(fake_run, "RUNNING", "PENDING")
        if sum(sleeps) == 15:
            set_task_states(fake_run, "COMPLETED", "COMPLETED")
            run.finished.touch()

    replace_sleep(monkeypatch, sleep)
    assert submitted_run.wait()


def test_run_wait_returns_whether_run_finished_after_slurm_purges_the_job(
    submitted_run: Run, run: RunDir, fake_run: FakeRun
) -> None:
    query = ("squeue", "--noheader", "--array", "--states=all")
    fake_run.on(*query, "--jobs=50", err="slurm_load_jobs error: Invalid job id specified", code=1)
    fake_run.on(*query, "--all")
    assert [job.job_id for job in submitted_run.jobs] == ["50_0", "50_1"]
    with pytest.raises(submitit.core.utils.UncompletedJobError, match="exited without recording a result"):
        submitted_run.jobs[0].result()

    assert not submitted_run.wait()
    run.finished.touch()
    assert submitted_run.wait()


def test_importing_launcher_defers_submit_dependencies_and_importing_submit_does_not_load_torch() -> None:
    code = (
        "import sys, launcher, launcher.cli.main\n"
        "assert not {'submitit', 'pydantic', 'rich', 'ssl'} & set(sys.modules)\n"
        "from launcher import KitError, Run, UsageError, find, submit\nassert 'torch' not in sys.modules\n"
    )
    subprocess.run([sys.executable, "-c", code], cwd=REPOSITORY, timeout=60, check=True)


def test_status_is_the_object_that_the_command_prints(submitted_run: Run, run: RunDir, fake_run: FakeRun) -> None:
    printed: list[str] = []
    with Watcher.for_run(run, Slurm(fake_run)) as watcher:
        print_status(watcher, echo=printed.append, as_json=True)
    expected = json.loads(printed[0])
    status = submitted_run.status()
    assert status.keys() == expected.keys()
    assert (status["verdict"], status["training"]) == (expected["verdict"], expected["training"])


def test_flags_may_be_numbers_and_paths(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    submitted = []
    monkeypatch.setattr(api, "submit_to_slurm", lambda settings, *_: submitted.append(settings.flags) or run)
    flags = ["--optimizer.lr", 3e-4, "--training.steps", 20, "--training.dataset_path", Path("/data")]
    api.submit(REPOSITORY / "configs/debug-cpu.toml", flags=flags, env={})
    assert submitted[0][1::2] == ["0.0003", "20", "/data"]


def test_find_uses_outputs_variable_unless_directory_is_given(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("HOME", str(tmp_path))
    for folder, number in ("outputs", 1), ("scratch", 2):
        run = Outputs(tmp_path / folder).run_for_array(number)
        run.create(MANIFEST)
        run.local_lock.touch()
    monkeypatch.setenv("TFT_OUTPUTS", "~/scratch")
    assert repr(api.find()) == "Run('tft-2')"
    assert api.find(outputs="outputs").name == "tft-1"
    monkeypatch.delenv("TFT_OUTPUTS")
    assert api.find().name == "tft-1"
