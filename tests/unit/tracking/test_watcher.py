"""Tests of how `Watcher` reads a run, including runs whose logs were rotated, compressed or deleted."""

from __future__ import annotations

import gzip
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from launcher.common.events import launcher_log
from launcher.common.events.event_types import CommitEvent, ExitEvent, LaunchEvent
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.screen import render_plain_text
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.tracking.watcher import Watcher, load_run_state
from tests.support.events import squeue_line
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST


def render_status(watcher: Watcher) -> str:
    """Poll once, close the watcher and return the status screen as text."""
    with watcher:
        watcher.poll(final=True)
        return "\n".join(render_plain_text(watcher.snapshot(), []))


def test_status_of_run_without_logs_shows_no_events_yet(recorded_run: RunDir) -> None:
    for path in (*recorded_run.path.glob("tft-*"), recorded_run.path / "lighthouse.log"):
        path.unlink()
    assert "step 0 of 120  no events yet\n" in render_status(Watcher.for_run(recorded_run))


def test_status_counts_training_groups_without_lighthouse_log(recorded_run: RunDir) -> None:
    (recorded_run.path / "lighthouse.log").unlink()
    for replica in (0, 1):  # Remove the exit events, so that both groups appear to be training.
        lines = recorded_run.events(replica).read_text().splitlines(keepends=True)
        lines_without_exit = [line for line in lines if not re.search('"(exit|end|leave)"', line)]
        recorded_run.events(replica).write_text("".join(lines_without_exit))
    assert "2 of 2 replica groups  step 119 of 120" in render_status(Watcher.for_run(recorded_run))


def compress_logs(run: RunDir) -> None:
    """Rotate and compress the run's logs, as logrotate does."""
    for path in (run.events(0), run.events(1), run.path / "lighthouse.log"):
        path.with_name(f"{path.name}.1.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()


def test_watcher_gives_same_status_after_run_logs_are_rotated_and_compressed(recorded_run: RunDir) -> None:
    before = render_status(Watcher.for_run(recorded_run))
    compress_logs(recorded_run)
    assert render_status(Watcher.for_run(recorded_run)) == before


def test_finished_run_is_reported_as_finished_after_logs_are_deleted(recorded_run: RunDir, fake_run: FakeRun) -> None:
    recorded_run.finished.write_text("{}")
    for path in (recorded_run.events(0), recorded_run.events(1), recorded_run.path / "lighthouse.log"):
        path.unlink()
    fake_run.on("squeue", out="")

    with Watcher.for_run(recorded_run, Slurm(fake_run)) as watcher:
        notices = watcher.poll(final=True)
        assert "the run has finished" in notices[-1].text
        assert (watcher.state.step, watcher.state.finished) == (120, True)


@pytest.mark.parametrize(("seconds", "expected"), [(5.0, False), (60.0, True)])
def test_run_with_failed_slurm_tasks_is_reported_as_ended_early_only_after_grace_period(
    run_with_lost_group: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, seconds: float, expected: bool
) -> None:
    lines = run_with_lost_group.events(0).read_text().splitlines(keepends=True)
    run_with_lost_group.events(0).write_text("".join(line for line in lines if not re.search('"(exit|end)"', line)))
    fake_run.on("squeue", out=squeue_line("FAILED"))
    end = load_run_state(run_with_lost_group).groups[1].since
    monkeypatch.setattr("time.time", lambda: end + seconds)
    with Watcher.for_run(run_with_lost_group, Slurm(fake_run)) as watcher:
        watcher.poll(final=True)
        assert any(finding.kind == "ended_early" for finding in diagnose(watcher.snapshot())) == expected


@pytest.mark.parametrize("rotation", ["rename", "copy"])
def test_watcher_continues_reading_after_log_rotation(recorded_run: RunDir, rotation: str) -> None:
    """logrotate either renames a file and creates a new one, or copies the file and truncates it."""
    kinds: list[str] = []
    with Watcher.for_run(recorded_run) as watcher:
        watcher.poll(final=True)
        watcher.on_event = lambda state, event: kinds.append(event.kind)

        if rotation == "rename":
            recorded_run.events(0).rename(recorded_run.path / f"{recorded_run.events(0).name}.1")
        recorded_run.events(0).write_text('{"t":1,"kind":"new","replica":0}\n' * 2)
        watcher.poll(final=True)
    assert [kind for kind in kinds if kind not in ("steps", "waiting")] == ["new", "new"]


def test_user_script_run_does_not_count_as_complete_if_one_group_finishes_and_another_fails(tmp_path: Path) -> None:
    """The first group to exit writes the marker, but another group of a script can still fail to save its result."""
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, script="my_train.py"))
    run.finished.write_text("{}")
    failure: dict[str, Any] = {"code": 1, "reason": "OSError: No space left on device", "next": "given up"}
    for replica, exit_fields in enumerate([failure, {"code": 0, "reason": "finished"}]):
        record = partial(launcher_log.record_event, run.events(replica), replica=replica, attempt=1, host="w0")
        record(LaunchEvent())
        record(CommitEvent(step=9, committed=True))
        record(ExitEvent(**exit_fields))

    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        assert not watcher.state.reached_last_step
