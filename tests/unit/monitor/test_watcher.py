"""Watching a run: its files, as programs and people leave them."""

from __future__ import annotations

import gzip
import re
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from launcher.common import launcher_log
from launcher.monitor.display.screen import render_plain_text
from launcher.monitor.watcher import (
    FAST_POLL_INTERVAL_SECONDS,
    FAST_POLL_WINDOW_SECONDS,
    POLL_INTERVAL_SECONDS,
    Watcher,
    load_run_state,
)
from launcher.run import Outputs, RunDir
from launcher.slurm import Slurm
from tests.support.events import squeue_line
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST


def screen(watcher: Watcher) -> str:
    """What a person sees after one look."""
    with watcher:
        watcher.poll(final=True)
        return "\n".join(render_plain_text(watcher.snapshot(), []))


def test_a_run_of_which_nothing_is_known_yet_says_so(recorded_run: RunDir) -> None:
    for path in (*recorded_run.path.glob("tft-*"), recorded_run.path / "lighthouse.log"):
        path.unlink()
    assert "step 0 of 120  no events yet\n" in screen(Watcher.for_run(recorded_run))


def test_a_lighthouse_that_was_started_by_hand_writes_no_events(recorded_run: RunDir) -> None:
    (recorded_run.path / "lighthouse.log").unlink()
    for replica in (0, 1):  # both still train
        lines = recorded_run.events(replica).read_text().splitlines(keepends=True)
        still_trains = [line for line in lines if not re.search('"(exit|end|leave)"', line)]
        recorded_run.events(replica).write_text("".join(still_trains))
    assert "2 of 2 replica groups  step 119 of 120" in screen(Watcher.for_run(recorded_run))


def pack(run: RunDir) -> None:
    """As a cleaner does with old files."""
    for path in (run.events(0), run.events(1), run.path / "lighthouse.log"):
        path.with_name(f"{path.name}.1.gz").write_bytes(gzip.compress(path.read_bytes()))
        path.unlink()


def test_packed_logs_are_read(recorded_run: RunDir) -> None:
    before = screen(Watcher.for_run(recorded_run))
    pack(recorded_run)
    assert screen(Watcher.for_run(recorded_run)) == before


def test_a_run_whose_logs_were_removed_has_finished_all_the_same(recorded_run: RunDir, fake_run: FakeRun) -> None:
    recorded_run.finished.write_text("{}")
    for path in (recorded_run.events(0), recorded_run.events(1), recorded_run.path / "lighthouse.log"):
        path.unlink()
    fake_run.on("squeue", out="")

    with Watcher.for_run(recorded_run, Slurm(fake_run)) as watcher:
        notices = watcher.poll(final=True)
        assert "the run has finished" in notices[-1].text
        assert (watcher.state.step, watcher.state.finished) == (120, True)


@pytest.mark.parametrize(("seconds", "expected"), [(5.0, False), (60.0, True)])
def test_a_run_that_the_guardian_is_about_to_restart_has_not_ended_early(
    run_with_lost_group: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, seconds: float, expected: bool
) -> None:
    lines = run_with_lost_group.events(0).read_text().splitlines(keepends=True)
    run_with_lost_group.events(0).write_text("".join(line for line in lines if not re.search('"(exit|end)"', line)))
    fake_run.on("squeue", out=squeue_line("FAILED"))
    end = load_run_state(run_with_lost_group).groups[1].since
    monkeypatch.setattr("time.time", lambda: end + seconds)
    with Watcher.for_run(run_with_lost_group, Slurm(fake_run)) as watcher:
        watcher.poll(final=True)
        assert any(finding.kind == "ended_early" for finding in watcher.update_findings()) == expected


@pytest.mark.parametrize("way", ["rename", "copy"])
def test_files_that_logrotate_replaces_are_read_on(recorded_run: RunDir, way: str) -> None:
    """It renames a file and creates another one, or copies it and makes it empty."""
    seen: list[str] = []
    with Watcher.for_run(recorded_run) as watcher:
        watcher.poll(final=True)
        watcher.on_event = lambda state, event: seen.append(event.kind)

        if way == "rename":
            recorded_run.events(0).rename(recorded_run.path / f"{recorded_run.events(0).name}.1")
        recorded_run.events(0).write_text('{"t":1,"kind":"new","replica":0}\n' * 2)
        watcher.poll(final=True)
    assert [kind for kind in seen if kind not in ("steps", "waiting")] == ["new", "new"]


def test_a_loss_does_not_use_up_the_requests_that_slurm_allows() -> None:
    """With ``rl_enable``, a user has 30 at once and then two a second. squeue and sinfo make two each."""
    at_once, each_second, for_a_question = 30, 2, 4
    after_a_loss = FAST_POLL_WINDOW_SECONDS / FAST_POLL_INTERVAL_SECONDS * for_a_question
    assert after_a_loss <= at_once + FAST_POLL_WINDOW_SECONDS * each_second
    assert 2 * for_a_question / POLL_INTERVAL_SECONDS < each_second, "a person's monitor asks, too"


def test_a_script_whose_last_group_could_not_save_its_result_has_not_finished(tmp_path: Path) -> None:
    """The first group that ends notes that the run has finished. Of a script, it cannot know more."""
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, script="my_train.py"))
    run.finished.write_text("{}")
    failure: dict[str, Any] = {"code": 1, "reason": "OSError: No space left on device", "next": "given up"}
    for replica, end in enumerate([failure, {"code": 0, "reason": "finished"}]):
        note = partial(launcher_log.record_event, run.events(replica), replica=replica, attempt=1, host="w0")
        note("launch")
        note("commit", step=9, committed=True)
        note("exit", **end)

    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        assert not watcher.state.reached_last_step
