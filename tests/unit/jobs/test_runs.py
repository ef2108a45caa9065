"""Tests of `launcher/jobs/runs.py`."""

from __future__ import annotations

import math
import os
import re
import time
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.common.errors import QueryError, UsageError
from launcher.common.events.event_types import ExitEvent, MetricsEvent, ValidationEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.locks import acquire_lock
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.common.protocol.exit_causes import Next
from launcher.jobs import cancel, run_table, runs
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.run_jobs import JobTag
from launcher.tracking.watcher import Watcher
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import unpack
from tests.support.runs import MANIFEST
from tests.support.slurm_queue import QUEUED_ARRAYS_QUERY, calls_of, set_task_states


def table_rows(listed):
    lines = []
    run_table._print_rows(listed, None, lines.append)
    return [re.split("  +", line) for line in lines]


def test_run_with_deleted_folder_can_be_listed_and_cancelled(
    tmp_path: Path, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    monkeypatch.chdir(REPOSITORY / "slurm")
    set_task_states(fake_run, "RUNNING")
    fake_run.on("squeue", "--all", "--me", out=f"50|{REPOSITORY}|{REPOSITORY}/{TORCHTITAN_JOB}\n")
    fake_run.on("scancel")
    outputs = Outputs(tmp_path / "outputs")
    slurm = Slurm(fake_run)
    messages: list[str] = []

    assert [run.name for run in runs.active_runs(outputs, slurm)] == ["tft-50"]
    assert [row[0] for row in table_rows(runs.active_runs(outputs, slurm))] == ["RUN", "tft-50"]

    run = runs.find_run_or_active(outputs, "50", slurm)
    with pytest.raises(UsageError, match=r"add `--outputs DIR`.* cancel --now 50`"):
        cancel.cancel(run, slurm, messages.append)
    assert not calls_of(fake_run, "scancel")
    cancel.cancel(run, slurm, messages.append, now=True)
    assert calls_of(fake_run, "scancel") == [("scancel", "50")]
    assert messages == ["tft-50 is cancelled"]


@pytest.mark.parametrize("state", ["PENDING", "RUNNING"])
def test_pending_or_starting_run_is_cancelled_without_its_folder(tmp_path, fake_run, monkeypatch, state) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(cancel, "time_in", lambda text: time.time() - (9999 if state == "PENDING" else 30))
    set_task_states(fake_run, state)
    fake_run.on("scancel")
    cancel.cancel(Outputs(tmp_path).run_for_array(50), Slurm(fake_run), print)
    assert ("scancel", "50") in calls_of(fake_run, "scancel")


@pytest.mark.parametrize("shell_outputs", ["outputs", "third"])
def test_active_run_is_found_in_the_outputs_directory_that_its_job_recorded(
    tmp_path, fake_run, monkeypatch, shell_outputs
) -> None:
    monkeypatch.chdir(tmp_path)
    run = Outputs(tmp_path / "scratch").run_for_array(50)
    run.create(MANIFEST)
    Path("outputs/torchft/.slurm").mkdir(parents=True)
    Path("outputs/torchft/.slurm/tft-50.outputs").symlink_to(tmp_path / "scratch")
    set_task_states(fake_run, "RUNNING")
    fake_run.on("squeue", "--all", "--me", out=f"50|{tmp_path}|{tmp_path}/{TORCHTITAN_JOB}\n")
    for name in ("", "50", "tft-50"):
        assert runs.find_run_or_active(Outputs(Path(shell_outputs)), name, Slurm(fake_run)) == run


def test_queued_runs_are_listed_latest_first_by_creation_time_not_by_job_id(
    tmp_path: Path, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(REPOSITORY)
    outputs = Outputs(tmp_path)
    older, newer = outputs.run_for_array(50), outputs.run_for_array(60)
    tag = JobTag.create(older.create(replace(MANIFEST, created=1.0)))
    newer.create(replace(MANIFEST, run=newer.name, created=2.0))
    replacement = f"70|{REPOSITORY}|/tmp/{tag.directory_prefix}x/{TORCHTITAN_JOB}\n"
    fake_run.on("squeue", out=f"60|{REPOSITORY}|{TORCHTITAN_JOB}\n{replacement}")
    assert runs.own_queued_runs(outputs, Slurm(fake_run)) == [newer, older]


@pytest.fixture
def ended_run(run: RunDir, tmp_path: Path) -> RunDir:
    """An older run in the same output directory that has ended."""
    old = Outputs(tmp_path).run_for_array(40)
    old.create(replace(MANIFEST, run="tft-40", sync_every=10, steps=100))
    return old


def test_run_lookup_defaults_to_the_only_active_run_and_finds_an_ended_run_by_job_id(
    run: RunDir, ended_run: RunDir, fake_run: FakeRun, tmp_path: Path
) -> None:
    set_task_states(fake_run, "RUNNING", "PENDING")
    assert runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run)) == run
    assert runs.find_run_or_active(Outputs(tmp_path), "40", Slurm(fake_run)) == ended_run


def test_run_table_shows_groups_and_steps(run: RunDir, ended_run: RunDir) -> None:
    assert table_rows([run])[1][3:] == ["-", "0", "-", "STARTING"]
    assert table_rows([ended_run])[1][4] == "0 of 100", "the table counts steps, not syncs"


@pytest.mark.parametrize(
    ("queued", "message"),
    [("50\n40\n", r"specify a run.* tft-50, tft-40|specify a run.* tft-40, tft-50"), ("", "no run is active")],
)
def test_run_name_is_required_unless_exactly_one_run_is_active(
    ended_run: RunDir, fake_run: FakeRun, tmp_path: Path, queued: str, message: str
) -> None:
    set_task_states(fake_run, "RUNNING", "PENDING")
    fake_run.on(*QUEUED_ARRAYS_QUERY, out=queued)
    with pytest.raises(UsageError, match=message):
        runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run))


def test_default_run_lookup_raises_if_slurm_is_unreachable(
    ended_run: RunDir, fake_run: FakeRun, tmp_path: Path
) -> None:
    fake_run.on(*QUEUED_ARRAYS_QUERY, err="fatal: Could not establish a configuration source", code=1)
    with pytest.raises(QueryError, match=r"configuration source.* in your sandbox shell"):
        runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run))


def test_run_lookup_defaults_to_the_active_local_run_if_slurm_is_unreachable(
    ended_run: RunDir, fake_run: FakeRun, tmp_path: Path
) -> None:
    fake_run.on(*QUEUED_ARRAYS_QUERY, err="fatal: Could not establish a configuration source", code=1)
    local_run = Outputs(tmp_path).run_for_array(30)
    local_run.path.mkdir()
    with acquire_lock(local_run.local_lock):  # type: ignore[union-attr]
        assert runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run)) == local_run, (
            "the others may be old runs of a cluster"
        )


def test_failed_run_counts_as_active_while_it_may_be_requeued(failed_run: RunDir, fake_run: FakeRun) -> None:
    outputs = Outputs(failed_run.path.parent.parent)
    assert runs.find_run_or_active(outputs, "", Slurm(fake_run)) == failed_run

    record_event(failed_run.events(0), ExitEvent(code=1, may_pass=False, next=Next.NEVER.value), replica=0, attempt=1)
    with pytest.raises(UsageError, match="no run is active"):
        runs.find_run_or_active(outputs, "", Slurm(fake_run))


def test_list_shows_a_job_that_failed_before_its_manifest_only_with_all(tmp_path: Path, fake_run: FakeRun) -> None:
    outputs = Outputs(tmp_path)
    outputs.run_for_array(50).path.mkdir(parents=True)
    fake_run.on("squeue")
    lines: list[str] = []
    run_table.print_run_table(outputs, Slurm(fake_run), lines.append, with_ended=False)
    assert lines[1] == "no run is active"
    assert "list --all" in lines[2]
    run_table.print_run_table(outputs, Slurm(fake_run), lines.append, with_ended=True)
    assert lines[4].split() == ["tft-50", "-", "-", "-", "-", "-", "0", "MB", "FAILED"]


@pytest.mark.timeout(20)
def test_list_shows_active_runs_before_ended_ones(ended_run: RunDir, tmp_path: Path, fake_run: FakeRun) -> None:
    set_task_states(fake_run, "RUNNING", "RUNNING")
    fake_run.on("sinfo")
    lines: list[str] = []
    run_table.print_run_table(Outputs(tmp_path), Slurm(fake_run), lines.append, with_ended=True)
    assert [line.split()[0] for line in lines] == ["RUN", "tft-50", "tft-40"]


def list_all(outputs, fake_run):
    """Return the cells of `list --all` by run and column."""
    lines = []
    run_table.print_run_table(outputs, Slurm(fake_run), lines.append, with_ended=True)
    header, *rows = (re.split("  +", line) for line in lines if line != "no run is active")
    return {row[0]: dict(zip(header, row, strict=True)) for row in rows}


def test_runs_in_the_same_state_look_alike_with_or_without_a_manifest(run, tmp_path, fake_run):
    Outputs(tmp_path).run_for_array(51).path.mkdir()
    fake_run.on("squeue")
    fake_run.on("sinfo")
    rows = list_all(Outputs(tmp_path), fake_run).values()
    assert [(row["TRAINING"], row["VERDICT"]) for row in rows] == [("-", "FAILED")] * 2


def test_ended_run_is_listed_with_its_losses_and_size_and_is_replayed_only_once(run, tmp_path, fake_run, monkeypatch):
    fake_run.on("squeue")
    fake_run.on("sinfo")
    events = [
        MetricsEvent(step=8, loss=3.25),
        ValidationEvent(step=4, dataset="wiki", loss=4.0),
        ValidationEvent(step=8, dataset="wiki", loss=3.5),
        ValidationEvent(step=8, dataset="code", loss=math.nan),
    ]
    for event in events:
        record_event(run.events(0), event, replica=0, attempt=1)
    (run.path / "data").write_bytes(os.urandom(3_000_000))
    os.link(run.path / "data", run.path / "hard-link")
    (tmp_path / "outside").write_bytes(os.urandom(3_000_000))
    (run.path / "file-link").symlink_to(tmp_path / "outside")
    (run.path / "directory-link").symlink_to(tmp_path)

    row = list_all(Outputs(tmp_path), fake_run)[run.name]
    assert (row["LOSS"], row["VALIDATION"], row["SIZE"]) == ("3.2500", "code=nan,wiki=3.5000", "3 MB")
    with monkeypatch.context() as patch:
        patch.delattr(Watcher, "poll")
        assert list_all(Outputs(tmp_path), fake_run)[run.name] == row

    record_event(run.events(0), MetricsEvent(step=9, loss=3.0), replica=0, attempt=1)
    assert list_all(Outputs(tmp_path), fake_run)[run.name]["LOSS"] == "3.0000"


def test_requeued_run_is_not_listed_with_its_stored_verdict(run, tmp_path, fake_run):
    fake_run.on("squeue")
    fake_run.on("sinfo")
    assert list_all(Outputs(tmp_path), fake_run)[run.name]["VERDICT"] == "FAILED"
    set_task_states(fake_run, "PENDING", "PENDING")
    assert list_all(Outputs(tmp_path), fake_run)[run.name]["VERDICT"] != "FAILED"


def test_size_of_a_conventional_job_of_version_1_15_is_that_of_its_directory(tmp_path, fake_run):
    unpack(REPOSITORY / "tests" / "formats" / "1.15.0.tar.xz", tmp_path)
    (tmp_path / "outputs/classic/51551215/data").write_bytes(os.urandom(3_000_000))
    fake_run.on("squeue")
    row = list_all(Outputs(tmp_path / "outputs"), fake_run)["tft-51551215"]
    assert (row["SIZE"], row["VERDICT"]) == ("3 MB", "FINISHED")
