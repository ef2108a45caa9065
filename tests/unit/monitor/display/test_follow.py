"""The command `launcher monitor`: which run it finds, what it prints, and its exit codes."""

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
from launcher.monitor.state.group_state import GroupState
from launcher.monitor.watcher import Watcher
from launcher.run import Outputs, RunDir
from launcher.slurm import Slurm
from tests.support.events import squeue_line
from tests.support.fake_commands import FakeRun


def follow(run: RunDir, fake_run: FakeRun) -> tuple[int, str]:
    """The exit code, and what is printed."""
    said: list[str] = []
    return monitor.follow_run(run, echo=said.append, slurm=Slurm(fake_run)), "\n".join(said)


# -- until the end of a run ------------------------------------------------------------------


def test_a_run_is_followed_to_its_end(recorded_run: RunDir, fake_run: FakeRun) -> None:
    code, text = follow(recorded_run, fake_run)
    assert code == 0

    for part in (
        "quorum 1 at step 0: 2 of 2 replica groups; replica 0 joined, replica 1 joined",
        "14:05:31  replica 0 failed to commit step 10",
        "14:05:33  quorum 2 at step 10: 1 of 2 replica groups; replica 1 LOST",
        "replica 1 joined (behind: will heal)",
        "replica 1 RECOVERED: commits again at step 37, 18.7 s after its loss",
        "replica 1 on worker-1 lost: unknown: stopped by SIGTERM; recovered after 18.7 s",
        "time to recover 18.7 s",
    ):
        assert part in text
    assert re.search(r"^1 +DONE +worker-1 +2 +119$", text, re.MULTILINE)


@pytest.fixture
def over(run_with_lost_group: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """Slurm has no task of this run any more, which has not finished."""
    monkeypatch.setattr(monitor, "NO_TASKS_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(monitor, "POLL_INTERVAL_SECONDS", 0.01)
    fake_run.on("squeue", out=squeue_line("CANCELLED"))
    lines = run_with_lost_group.events(0).read_text().splitlines(keepends=True)
    run_with_lost_group.events(0).write_text("".join(line for line in lines if '"exit"' not in line))
    return run_with_lost_group


def test_a_run_that_ends_early_is_a_critical_problem(over: RunDir, fake_run: FakeRun) -> None:
    code, text = follow(over, fake_run)
    assert code == CriticalError.exit_code
    assert re.search(r"ended_early: all tasks exited before the run finished \(step \d+ of 120\)", text)


def test_without_slurm_a_run_is_over_when_its_processes_are(
    over: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(monitor, "NO_TASKS_TIMEOUT_SECONDS", math.inf)  # in which Slurm might start it again
    over.local_lock.touch()
    assert follow(over, fake_run)[0] == CriticalError.exit_code


def test_a_run_that_ends_early_is_told_also_if_nothing_was_heard_of_it_for_long(
    over: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    """All its groups may have waited for Slurm."""
    told: list[str] = []

    def sleep(seconds: float) -> None:
        if any(call[0] == "squeue" for call in fake_run.calls):  # another thread asks Slurm
            fake_run.on("squeue", out=squeue_line("CANCELLED"))

    monkeypatch.setattr("time.sleep", sleep)
    fake_run.on("squeue", out=squeue_line("PENDING"))
    monkeypatch.setattr(monitor, "NO_TASKS_TIMEOUT_SECONDS", 0.5)
    monitor.follow_run(
        over,
        echo=print,
        slurm=Slurm(fake_run),
        publish=lambda state, findings: told.extend(finding.kind for finding in findings),
    )
    assert "ended_early" in told


def test_a_run_that_was_cancelled_has_an_exit_code_of_its_own(over: RunDir, fake_run: FakeRun) -> None:
    over.guardian_events.write_text('{"t": 1795183700, "kind": "cancel", "replica": null}\n')
    code, text = follow(over, fake_run)
    assert code == CriticalError.exit_code
    assert "the run was cancelled at step 1" in text
    assert "ended_early" not in text


# -- which run -------------------------------------------------------------------------------


@pytest.fixture
def queued(recorded_run: RunDir, fake_run: FakeRun) -> RunDir:
    """Run 77 waits in Slurm's queue, and has no files yet. There are others, of this user and of older runs."""
    mine = f"76|{Path.cwd()}|/a/{TORCHTITAN_JOB}\n77|{Path.cwd()}|slurm/replica-group.sbatch a/b.py\n"
    fake_run.on("squeue", "--noheader", out="77|77|0|PENDING||2026-11-20T15:00:00|(null)|main|Resources\n")
    fake_run.on("squeue", "--all", "--me", out=f"{mine}78|/x|/spool/y\n")
    return Outputs(recorded_run.path.parent.parent).run_for_array(77)


def outputs(run: RunDir) -> Outputs:
    return Outputs(run.path.parent.parent)


def test_the_newest_run_in_the_queue_is_followed(queued: RunDir, fake_run: FakeRun) -> None:
    assert runs.find_run_or_latest(outputs(queued), "", Slurm(fake_run)) == queued


def test_a_run_in_the_queue_is_found_by_its_number(queued: RunDir, fake_run: FakeRun) -> None:
    assert runs.find_run_or_latest(outputs(queued), "77", Slurm(fake_run)) == queued


def test_without_slurm_the_newest_run_with_files_is_chosen(
    queued: RunDir, recorded_run: RunDir, fake_run: FakeRun
) -> None:
    fake_run.on("squeue", "--all", "--me", code=1, err="Unable to contact slurm controller")
    assert runs.find_run_or_latest(outputs(queued), "", Slurm(fake_run)) == recorded_run


def test_a_run_that_does_not_start_says_why(queued: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    queued.path.mkdir()
    queued.log(0, "err").write_text("error: no lighthouse is published: do this\n")
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    # A second later, Slurm has given up on it.
    monkeypatch.setattr("time.sleep", lambda seconds: fake_run.on("squeue", "--noheader", out=""))
    said: list[str] = []
    with pytest.raises(CriticalError, match="no lighthouse is published"):
        monitor.wait_for_run_start(queued, echo=said.append, slurm=Slurm(fake_run))
    assert "has not started yet: PENDING (Resources)" in said[0]


def test_a_run_that_was_cancelled_in_the_queue_says_so(queued: RunDir, fake_run: FakeRun) -> None:
    fake_run.on("squeue", "--noheader", out="77|77|0|CANCELLED||N/A|(null)|main|None\n")
    with pytest.raises(CriticalError, match="did not start: it was cancelled in Slurm"):
        monitor.wait_for_run_start(queued, echo=print, slurm=Slurm(fake_run))


def test_a_task_that_waits_for_a_lighthouse_says_so(
    queued: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    fake_run.on("squeue", "--noheader", out="77|77|0|RUNNING|worker-0|2026-11-20T15:00:00|(null)|main|None\n")
    queued.path.mkdir()
    queued.log(0, "err").write_text("[2026-11-20 15:00:02] no lighthouse is published. This replica group waits\n")
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr("time.sleep", lambda seconds: queued.manifest_path.touch())
    said: list[str] = []
    monitor.wait_for_run_start(queued, echo=said.append, slurm=Slurm(fake_run))
    assert "no lighthouse is published" in said[0]
    assert "was deleted" not in said[0]


def test_a_run_whose_tasks_have_just_begun_is_starting(
    queued: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    began = time.strftime("%Y-%m-%dT%H:%M:%S")
    fake_run.on("squeue", "--noheader", out=f"77|77|0|RUNNING|worker-0|{began}|(null)|main|None\n")
    queued.path.mkdir()
    monkeypatch.setattr(monitor, "PENDING_POLL_INTERVAL_SECONDS", 0.01)
    monkeypatch.setattr("time.sleep", lambda seconds: queued.manifest_path.touch())
    said: list[str] = []
    monitor.wait_for_run_start(queued, echo=said.append, slurm=Slurm(fake_run))
    assert said[0].endswith("run tft-77 is starting: Slurm is running 1 task")


# -- the screen ------------------------------------------------------------------------------


@pytest.mark.parametrize(("width", "height"), [(120, 24), (200, 50)])
def test_the_screen_fits_the_terminal(recorded_run: RunDir, width: int, height: int) -> None:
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
