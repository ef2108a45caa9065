"""Tests of `launcher monitor`: run selection, output and exit codes."""

from __future__ import annotations

import math
import re
import time
from pathlib import Path

import pytest

from launcher.common.errors import CriticalError
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.jobs import runs
from launcher.monitor.display import follow as monitor
from launcher.monitor.display.screen import render_screen
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking import poll_schedule
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.watcher import Watcher
from tests.support.events import squeue_line
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep


def follow(run: RunDir, fake_run: FakeRun) -> tuple[int, str]:
    """Follow the run to its end, and return the exit code and the output."""
    output: list[str] = []
    return monitor.follow_run(run, echo=output.append, slurm=Slurm(fake_run)), "\n".join(output)


# -- until the end of a run ------------------------------------------------------------------


def test_monitor_follows_run_to_end_and_prints_its_events(recorded_run: RunDir, fake_run: FakeRun) -> None:
    code, text = follow(recorded_run, fake_run)
    assert code == 0

    for part in (
        "quorum 1 at step 0: 2 of 2 replica groups; replica 0 joined, replica 1 joined",
        "14:05:31  replica 0 failed to commit step 11",
        "14:05:33  quorum 2 at step 10: 1 of 2 replica groups; replica 1 LOST",
        "replica 1 joined (behind: will heal)",
        "replica 1 RECOVERED: commits again at step 37, 18.7 s after its loss",
        "replica 1 on worker-1 lost: unknown: stopped by SIGTERM; recovered after 18.7 s",
        "time to recover 18.7 s",
    ):
        assert part in text
    assert re.search(r"^1 +DONE +worker-1 +2 +119$", text, re.MULTILINE)


@pytest.fixture
def ended_run(run_with_lost_group: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """Return an unfinished run that has no active Slurm tasks."""
    monkeypatch.setattr(poll_schedule, "NO_TASKS_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(poll_schedule, "POLL_INTERVAL_SECONDS", 0.01)
    fake_run.on("squeue", out=squeue_line("CANCELLED"))
    lines = run_with_lost_group.events(0).read_text().splitlines(keepends=True)
    run_with_lost_group.events(0).write_text("".join(line for line in lines if '"exit"' not in line))
    return run_with_lost_group


def test_monitor_exits_with_critical_code_if_run_ends_early(ended_run: RunDir, fake_run: FakeRun) -> None:
    code, text = follow(ended_run, fake_run)
    assert code == CriticalError.exit_code
    assert re.search(r"ended_early: all tasks exited before the run finished \(step \d+ of 120\)", text)


def test_monitor_ends_immediately_when_local_run_has_no_processes(
    ended_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        poll_schedule, "NO_TASKS_TIMEOUT_SECONDS", math.inf
    )  # This wait is only for a requeue by Slurm.
    ended_run.local_lock.touch()
    assert follow(ended_run, fake_run)[0] == CriticalError.exit_code


def test_monitor_exports_ended_early_finding_if_queued_run_is_cancelled_long_after_last_event(
    ended_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All groups may have been waiting in Slurm's queue since that event."""
    finding_kinds: list[str] = []

    def sleep(seconds: float) -> None:
        if any(call[0] == "squeue" for call in fake_run.calls):  # Another thread queries Slurm.
            fake_run.on("squeue", out=squeue_line("CANCELLED"))

    replace_sleep(monkeypatch, sleep)
    fake_run.on("squeue", out=squeue_line("PENDING"))
    monkeypatch.setattr(poll_schedule, "NO_TASKS_TIMEOUT_SECONDS", 0.5)
    monitor.follow_run(
        ended_run,
        echo=print,
        slurm=Slurm(fake_run),
        publish=lambda state, findings: finding_kinds.extend(finding.kind for finding in findings),
    )
    assert "ended_early" in finding_kinds


def test_monitor_reports_cancelled_run_as_cancelled_with_critical_exit_code(
    ended_run: RunDir, fake_run: FakeRun
) -> None:
    ended_run.guardian_events.write_text('{"t": 1795183700, "kind": "cancel", "replica": null}\n')
    code, text = follow(ended_run, fake_run)
    assert code == CriticalError.exit_code
    assert "the run was cancelled at step 1" in text
    assert "ended_early" not in text


# -- which run -------------------------------------------------------------------------------


@pytest.fixture
def queued_run(recorded_run: RunDir, fake_run: FakeRun) -> RunDir:
    """Return run 77, which is queued and has no files yet. Other queued jobs and an older run also exist."""
    own_jobs = f"76|{Path.cwd()}|/a/{TORCHTITAN_JOB}\n77|{Path.cwd()}|slurm/replica-group.sbatch a/b.py\n"
    fake_run.on("squeue", "--noheader", out="77|77|0|PENDING||2026-11-20T15:00:00|(null)|main|Resources\n")
    fake_run.on("squeue", "--all", "--me", out=f"{own_jobs}78|/x|/spool/y\n")
    return Outputs(recorded_run.path.parent.parent).run_for_array(77)


def outputs(run: RunDir) -> Outputs:
    return Outputs(run.path.parent.parent)


def test_monitor_defaults_to_latest_queued_run(queued_run: RunDir, fake_run: FakeRun) -> None:
    assert runs.find_run_or_latest(outputs(queued_run), "", Slurm(fake_run)) == queued_run


def test_queued_run_is_found_by_job_id(queued_run: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", "--all", "--noheader", "--format=%F %j", out="77 tft\n")
    assert runs.find_run_or_latest(outputs(queued_run), "77", Slurm(fake_run)) == queued_run


def test_monitor_defaults_to_latest_run_on_disk_if_slurm_is_unreachable(
    queued_run: RunDir, recorded_run: RunDir, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", "--all", "--me", code=1, err="Unable to contact slurm controller")
    assert runs.find_run_or_latest(outputs(queued_run), "", Slurm(fake_run)) == recorded_run


def test_wait_for_run_start_reports_error_of_run_that_failed_to_start(
    queued_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    queued_run.path.mkdir()
    queued_run.log(0, "err").write_text("error: no lighthouse is published: do this\n")
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    # The job has left the queue by the next poll.
    replace_sleep(monkeypatch, lambda seconds: fake_run.on("squeue", "--noheader", out=""))
    output: list[str] = []
    with pytest.raises(CriticalError, match="no lighthouse is published"):
        monitor.wait_for_run_start(queued_run, echo=output.append, slurm=Slurm(fake_run))
    assert "has not started yet: PENDING (Resources)" in output[0]


def test_wait_for_run_start_reports_run_cancelled_in_queue(queued_run: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", "--noheader", out="77|77|0|CANCELLED||N/A|(null)|main|None\n")
    with pytest.raises(CriticalError, match="did not start: it was cancelled in Slurm"):
        monitor.wait_for_run_start(queued_run, echo=print, slurm=Slurm(fake_run))


def test_wait_for_run_start_reports_task_waiting_for_lighthouse(
    queued_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_run.on("squeue", "--noheader", out="77|77|0|RUNNING|worker-0|2026-11-20T15:00:00|(null)|main|None\n")
    queued_run.path.mkdir()
    queued_run.log(0, "err").write_text("[2026-11-20 15:00:02] no lighthouse is published. This replica group waits\n")
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    replace_sleep(monkeypatch, lambda seconds: queued_run.manifest_path.touch())
    output: list[str] = []
    monitor.wait_for_run_start(queued_run, echo=output.append, slurm=Slurm(fake_run))
    assert "no lighthouse is published" in output[0]
    assert "was deleted" not in output[0]


def test_wait_for_run_start_reports_run_as_starting_once_slurm_runs_its_task(
    queued_run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    start_time = time.strftime("%Y-%m-%dT%H:%M:%S")
    fake_run.on("squeue", "--noheader", out=f"77|77|0|RUNNING|worker-0|{start_time}|(null)|main|None\n")
    queued_run.path.mkdir()
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    replace_sleep(monkeypatch, lambda seconds: queued_run.manifest_path.touch())
    output: list[str] = []
    monitor.wait_for_run_start(queued_run, echo=output.append, slurm=Slurm(fake_run))
    assert output[0].endswith("run tft-77 is starting: Slurm is running 1 task")


# -- the screen ------------------------------------------------------------------------------


@pytest.mark.parametrize(("width", "height"), [(120, 24), (200, 50)])
def test_monitor_screen_fits_64_groups_into_terminal_by_merging_rows_of_training_groups(
    recorded_run: RunDir, width: int, height: int
) -> None:
    """The groups that are training share one row."""
    with Watcher.for_run(recorded_run) as watcher:
        watcher.poll(final=True)
        for replica in range(2, 64):
            watcher.state.get_or_add_group(replica).state = GroupState.TRAINING
        watcher.state.get_or_add_group(40).state = GroupState.LOST

        text = "\n".join(line.plain for line in render_screen(watcher.snapshot(), [], width, height))

    assert len(text.splitlines()) <= height
    assert re.search(r"^ *40 +LOST", text, re.MULTILINE)
    assert re.search(r"2-39,41-63 +TRAINING +\(61 groups\)", text)
    assert "time to recover 18.7 s" in text
