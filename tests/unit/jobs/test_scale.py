"""Listing, scaling and cancelling submitted runs."""

from __future__ import annotations

import getpass
import json
import os
import re
import resource
import time
from collections.abc import Mapping
from dataclasses import replace
from functools import partial
from pathlib import Path

import pytest

from launcher import mailbox
from launcher.common.errors import BlindError, UsageError
from launcher.common.exit_causes import Next
from launcher.common.launcher_log import record_event
from launcher.common.locks import acquire_lock
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.jobs import cancel, runs, scale
from launcher.monitor.watcher import Watcher, load_run_state
from launcher.recovery import new_tasks
from launcher.run import Outputs, RunDir
from launcher.run_jobs import JobTag
from launcher.slurm import Node, Slurm
from tests.support.fake_commands import FakeRun
from tests.support.paths import REPOSITORY
from tests.support.runs import MANIFEST
from tests.support.slurm_queue import JUST_FAILED, QUEUED, answer

RECORD = {
    "flags": ["--array=0-1", "--partition=p", "--dependency=x"],
    "job": ["slurm/replica-group.sbatch", "mine.py", "--its flag"],
    "environment": {"TFT_DEVICE": "cpu", "TORCHFT_LIGHTHOUSE": "http://old:1"},
}


def events(run: RunDir) -> list[tuple[str, object]]:
    found = (json.loads(path.read_text()) for path in sorted(run.path.glob("command.*.jsonl")))
    return [(event["kind"], event.get("replicas")) for event in found]


def of_kind(fake_run: FakeRun, program: str) -> list[tuple[str, ...]]:
    return [call for call in fake_run.calls if call[0] == program]


def submissions(fake_run: FakeRun) -> list[tuple[str, ...]]:
    """Return the sbatch calls, without the tag in the path of the job script."""
    return [tuple(re.sub(r".*/tft-tag-[^/]+/", "", word) for word in call) for call in of_kind(fake_run, "sbatch")]


@pytest.fixture
def environment(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """Of the newest submission."""
    found: dict[str, str] = {}

    def slurm_with(env: Mapping[str, str], folder: str | None) -> Slurm:
        found.update(env)
        return Slurm(fake_run)

    monkeypatch.setattr(new_tasks, "Slurm", slurm_with)
    fake_run.on("sbatch", out="61\n")
    return found


def test_a_run_grows_by_a_job_with_the_same_flags(run: RunDir, fake_run: FakeRun, environment: dict[str, str]) -> None:
    run.submission.write_text(json.dumps(RECORD))
    answer(fake_run, "RUNNING", "RUNNING")
    told: list[str] = []

    scale.scale(run, 4, Slurm(fake_run), {"HOME": "/h", "SLURM_JOB_ID": "1"}, told.append)

    assert submissions(fake_run) == [("sbatch", "--parsable", "--partition=p", "--array=2,3", *RECORD["job"])]
    assert environment == {"HOME": "/h", "TFT_DEVICE": "cpu", "TFT_RUN": "tft-50"}
    assert (run.array_job_ids(), events(run)) == ([50, 61], [("resize", 4)])
    assert told == ["tft-50 grows to 4 replica groups: job 61 starts the missing groups"]


def test_a_new_group_does_not_wait_for_the_hour_at_which_the_run_has_begun(
    run: RunDir, fake_run: FakeRun, environment: dict[str, str]
) -> None:
    run.submission.write_text(json.dumps({**RECORD, "flags": ["--begin=22:00"]}))
    answer(fake_run, "PENDING", "PENDING")
    scale.scale(run, 3, Slurm(fake_run), {}, print)
    record_event(run.events(1), "launch", replica=1, attempt=1)
    scale.scale(run, 3, Slurm(fake_run), {}, print)
    assert ["--begin=22:00" in call for call in of_kind(fake_run, "sbatch")] == [True, False]


def test_new_groups_run_the_code_of_the_run_and_not_that_of_this_folder(
    run: RunDir, fake_run: FakeRun, tmp_path: Path
) -> None:
    """Changed code is tried in a second clone. In a folder of a clone, sbatch would not find the job script."""
    own, programs = tmp_path / "clone", tmp_path / "bin"
    own.mkdir()
    programs.mkdir()
    (programs / "sbatch").write_text('#!/bin/sh\npwd > place\necho "$TFT_ENV" >> place\necho 61\n')
    (programs / "sbatch").chmod(0o755)
    run.submission.write_text(json.dumps({**RECORD, "folder": str(own)}))
    answer(fake_run, "RUNNING")
    env = {"PATH": f"{programs}:/usr/bin:/bin", "TFT_ENV": "/other/packages"}

    scale.scale(run, 2, Slurm(fake_run), env, print)
    assert (own / "place").read_text() == f"{own}\n\n"

    own.rename(tmp_path / "moved")
    with pytest.raises(UsageError, match=r"/clone no longer exists\. Restore it"):
        scale.scale(run, 2, Slurm(fake_run), env, print)


def test_a_new_group_does_not_start_on_a_node_that_another_one_has_left(
    run: RunDir, fake_run: FakeRun, environment: dict[str, str]
) -> None:
    run.submission.write_text(json.dumps({**RECORD, "flags": ["--exclude", "w7", "--partition=p"]}))
    answer(fake_run, "RUNNING", "RUNNING")
    nodes = "".join(f"main*|worker-{number}|idle|gpu:8\n" for number in range(4))
    fake_run.on("sinfo", out=nodes)
    fake_run.on("scontrol", "show", "job", out="JobId=50 Reservation=(null)")
    for replica in (0, 1):
        record_event(run.events(replica), "launch", replica=replica, attempt=1, nodes=[f"worker-{replica}"])
    runs.record_user_event(run, "move", nodes=["worker-2"])

    scale.scale(run, 3, Slurm(fake_run), {}, print)
    flags = ["--partition=p", "--exclude=w7,worker-2", "--array=2"]
    assert submissions(fake_run) == [("sbatch", "--parsable", *flags, *RECORD["job"])]
    assert load_run_state(run).get_or_add_group(2).excluded_nodes == ["worker-2"], (
        "so the guardian can let it start there later"
    )


def test_a_run_whose_folder_was_deleted_is_listed_and_cancelled(
    tmp_path: Path, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    monkeypatch.chdir(REPOSITORY / "slurm")
    answer(fake_run, "RUNNING")
    fake_run.on("squeue", "--all", "--me", out=f"50|{REPOSITORY}|{REPOSITORY}/{TORCHTITAN_JOB}\n")
    fake_run.on("scancel")
    outputs = Outputs(tmp_path / "outputs")
    slurm = Slurm(fake_run)
    told: list[str] = []

    assert [run.name for run in runs.active_runs(outputs, slurm)] == ["tft-50"]
    assert [row[0] for row in runs.run_table_rows(runs.active_runs(outputs, slurm))] == ["RUN", "tft-50"]

    cancel.cancel(runs.find_run_or_active(outputs, "50", slurm), slurm, told.append)
    assert of_kind(fake_run, "scancel") == [("scancel", "50")]
    assert told == ["tft-50 is cancelled"]


def test_cancel_does_not_wait_for_a_replaced_task(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    run.register_array(70)
    replaced = "50|50|0|COMPLETING|w0|N/A|(null)|main|None\n"
    fake_run.on("squeue", out=f"{replaced}70|70|0|RUNNING|w1|N/A|(null)|main|None\n")
    fake_run.on("scancel")
    sleeps: list[float] = []

    def sleep(seconds: float) -> None:
        sleeps.append(seconds)
        assert len(sleeps) == 1, "only the replacement is waited for"
        fake_run.on("squeue", out=f"{replaced}70|70|0|CANCELLED|w1|N/A|(null)|main|None\n")

    monkeypatch.setattr("time.sleep", sleep)
    cancel.cancel(run, Slurm(fake_run), print)
    assert ("scancel", "50", "70") in fake_run.calls


def test_cancel_needs_few_commands_after_many_replacements(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    for array in range(100, 300):
        run.register_array(array)
    answer(fake_run, "RUNNING", "RUNNING")
    fake_run.on("scancel")
    cancel.cancel(run, Slurm(fake_run), print, now=True)
    assert len(fake_run.calls) < 10


def test_the_latest_run_is_not_the_one_with_the_latest_replacement(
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


def test_groups_on_idle_nodes_make_room_until_the_run_is_scaled(
    run: RunDir, fake_run: FakeRun, environment: dict[str, str]
) -> None:
    run.submission.write_text(json.dumps({**RECORD, "idle_flags": ["--nice=1000000"]}))
    answer(fake_run, "RUNNING", "RUNNING", "RUNNING", "RUNNING", "PENDING")
    fake_run.on("scancel")
    told: list[str] = []

    scale.scale(run, 4, Slurm(fake_run), {}, told.append)

    assert "can still be preempted (2, 3)" in told[0]
    assert "`scale --replicas 2`" in told[0]


def test_groups_that_still_leave_are_started_anew(
    run: RunDir, fake_run: FakeRun, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.submission.write_text(json.dumps(RECORD))
    answer(fake_run, "RUNNING", "COMPLETING")
    monkeypatch.setattr("time.sleep", lambda seconds: answer(fake_run, "RUNNING", "CANCELLED"))

    scale.scale(run, 2, Slurm(fake_run), {}, print)
    assert "--array=1" in of_kind(fake_run, "sbatch")[0]

    answer(fake_run, "RUNNING", "COMPLETING")
    monkeypatch.setattr(scale, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    told: list[str] = []
    scale.scale(run, 2, Slurm(fake_run), {}, told.append)
    assert "still exiting" in told[0]


def test_a_run_that_cannot_shrink_gets_no_new_tasks_first(run: RunDir, fake_run: FakeRun) -> None:
    """Group 0 has no task any more, and only group 1 trains, which would leave."""
    fake_run.on("squeue", out="51|50|1|RUNNING|worker-1|N/A|(null)|main|None\n")
    told = {"t": time.time(), "kind": "membership", "quorum_id": 3, "members": [[1, "replica_1:u", 7]]}
    commit = {"t": time.time(), "kind": "commit", "replica": 1, "step": 7, "committed": True}
    (run.path / "lighthouse.1.jsonl").write_text("".join(json.dumps(event) + "\n" for event in (told, commit)))
    with pytest.raises(UsageError, match="would remove all replica groups that are training"):
        scale.scale(run, 1, Slurm(fake_run), {}, print)
    assert of_kind(fake_run, "sbatch") == []


def test_a_run_shrinks_by_ending_the_highest_groups(run: RunDir, fake_run: FakeRun) -> None:
    answer(fake_run, "RUNNING", "RUNNING", "PENDING")
    fake_run.on("scancel")

    scale.scale(run, 1, Slurm(fake_run), {}, print)
    assert of_kind(fake_run, "scancel") == [("scancel", "50_1", "50_2")]
    assert events(run) == [("resize", 1)]


@pytest.mark.parametrize(
    ("replicas", "states", "words"),
    [
        (2, ("COMPLETED", "CANCELLED"), "tft-50 has ended"),
        (3, ("RUNNING",), r"submitted with plain sbatch: .* `TFT_RUN=tft-50 sbatch --array=1,2 …"),
    ],
)
def test_a_size_that_cannot_be_is_refused(
    run: RunDir, fake_run: FakeRun, replicas: int, states: tuple[str, ...], words: str
) -> None:
    answer(fake_run, *states)
    with pytest.raises(UsageError, match=words):
        scale.scale(run, replicas, Slurm(fake_run), {}, print)
    assert events(run) == []


def test_groups_without_work_are_refused(tmp_path: Path, fake_run: FakeRun) -> None:
    small = Outputs(tmp_path).run_for_array(50)
    small.create(replace(MANIFEST, micro_batches=3))
    answer(fake_run, "RUNNING")
    with pytest.raises(UsageError, match=r"cannot scale tft-50 to .* micro-batches"):
        scale.scale(small, 4, Slurm(fake_run), {}, print)


def test_groups_that_share_the_data_do_not_become_more(tmp_path: Path, fake_run: FakeRun) -> None:
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, script="mine.py"))
    answer(fake_run, "RUNNING")
    with pytest.raises(UsageError, match="at most 2 replica groups"):
        scale.scale(run, 3, Slurm(fake_run), {}, print)


def test_a_group_moves_only_to_nodes_like_its_own() -> None:
    nodes = [
        Node(name="used", state="alloc", gpus=8, partitions=("a",)),
        Node(name="free", state="idle~", gpus=8, partitions=("a", "b")),
        Node(name="drained", state="drain", gpus=8, partitions=("a",)),
        Node(name="small", state="idle", gpus=4, partitions=("a",)),
        Node(name="elsewhere", state="idle", gpus=8, partitions=("b",)),
        Node(name="half", state="mix", gpus=8, partitions=("a",)),
    ]
    count = partial(scale._count_free_nodes, nodes, is_reserved=False)
    assert count(["used"], [], ["idle"]) == 1
    assert count(["used"], [], ["idle", "mix"]) == 2, "a group that takes one GPU fits beside others"
    assert count(["used"], ["free"], ["idle"]) == 0
    assert count(["gone"], [], ["idle"]) is None


def test_a_group_in_a_reservation_moves_to_its_idle_nodes() -> None:
    nodes = [
        Node(name="used", state="alloc", gpus=8, partitions=("a",)),
        Node(name="reserved", state="resv", gpus=8, partitions=("a",)),
        Node(name="of others", state="idle", gpus=8, partitions=("a",)),
    ]
    assert scale._count_free_nodes(nodes, ["used"], [], ["idle", "resv"], is_reserved=True) == 1
    assert scale._count_free_nodes(nodes, ["used"], ["reserved"], ["idle", "resv"], is_reserved=True) == 0


def test_every_job_of_a_run_is_cancelled(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    run.register_array(61)
    fake_run.on("squeue", out="".join(f"{n}|{n}|0|RUNNING|w|N/A|(null)|main|None\n" for n in (50, 61, 62)))
    fake_run.on("scancel")

    cancel.cancel(run, Slurm(fake_run), print)

    assert of_kind(fake_run, "scancel") == [("scancel", "50", "61")]


def test_the_monitor_knows_who_has_cancelled_a_run(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    monkeypatch.setattr(getpass, "getuser", lambda: "me")
    answer(fake_run, "RUNNING", "RUNNING")
    fake_run.on("scancel")

    cancel.cancel(run, Slurm(fake_run), print)

    (path,) = run.path.glob("command.*.jsonl")
    event = json.loads(path.read_text())
    assert (event["kind"], event["by"]) == ("cancel", "me")
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
        assert watcher.state.cancelled


@pytest.fixture
def old(run: RunDir, tmp_path: Path) -> RunDir:
    """An older run beside it, which has ended."""
    old = Outputs(tmp_path).run_for_array(40)
    old.create(replace(MANIFEST, run="tft-40", sync_every=10, steps=100))
    return old


def test_without_a_name_the_only_live_run_is_meant(run: RunDir, old: RunDir, fake_run: FakeRun, tmp_path: Path) -> None:
    answer(fake_run, "RUNNING", "PENDING")
    assert runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run)) == run
    assert runs.find_run_or_active(Outputs(tmp_path), "40", Slurm(fake_run)) == old


def test_the_list_has_the_groups_and_the_steps_of_a_run(run: RunDir, old: RunDir) -> None:
    assert list(runs.run_table_rows([run]))[1][2:] == ("0 of 2", "0", "STARTING")
    assert list(runs.run_table_rows([old]))[1][3] == "0 of 100", "steps, and not syncs"


@pytest.mark.parametrize(
    ("queued", "words"),
    [("50\n40\n", r"specify a run.* tft-50, tft-40|specify a run.* tft-40, tft-50"), ("", "no run is active")],
)
def test_without_a_name_there_must_be_one_live_run(
    old: RunDir, fake_run: FakeRun, tmp_path: Path, queued: str, words: str
) -> None:
    answer(fake_run, "RUNNING", "PENDING")
    fake_run.on(*QUEUED, out=queued)
    with pytest.raises(UsageError, match=words):
        runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run))


def test_which_run_is_meant_is_not_known_without_slurm(old: RunDir, fake_run: FakeRun, tmp_path: Path) -> None:
    fake_run.on(*QUEUED, err="fatal: Could not establish a configuration source", code=1)
    with pytest.raises(BlindError, match=r"configuration source.* in your sandbox shell"):
        runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run))


def test_a_run_without_slurm_is_meant_where_slurm_does_not_answer(
    old: RunDir, fake_run: FakeRun, tmp_path: Path
) -> None:
    fake_run.on(*QUEUED, err="fatal: Could not establish a configuration source", code=1)
    here = Outputs(tmp_path).run_for_array(30)
    here.path.mkdir()
    with acquire_lock(here.local_lock):  # type: ignore[union-attr]
        assert runs.find_run_or_active(Outputs(tmp_path), "", Slurm(fake_run)) == here, (
            "the others may be old runs of a cluster"
        )


@pytest.fixture
def saving(tmp_path: Path, fake_run: FakeRun) -> RunDir:
    """A run that saves checkpoints."""
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, saves=True, sums="tree"))
    fake_run.on("scancel")
    return run


@pytest.fixture
def failed(run: RunDir, fake_run: FakeRun) -> RunDir:
    """Its only task has failed, and its guardian is about to put that back into the queue."""
    record_event(run.events(0), "launch", replica=0, attempt=1)
    answer(fake_run, "FAILED")
    fake_run.on(*QUEUED)
    fake_run.on("squeue", "--all", "--me")
    fake_run.on(*JUST_FAILED, out="50\n")
    return run


def test_a_run_that_is_about_to_start_again_is_active(failed: RunDir, fake_run: FakeRun) -> None:
    outputs = Outputs(failed.path.parent.parent)
    assert runs.find_run_or_active(outputs, "", Slurm(fake_run)) == failed

    record_event(failed.events(0), "exit", replica=0, attempt=1, code=1, may_pass=False, next=Next.NEVER.value)
    with pytest.raises(UsageError, match="no run is active"):
        runs.find_run_or_active(outputs, "", Slurm(fake_run))


def test_a_run_that_has_just_failed_does_not_come_back_after_its_cancel(
    failed: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(cancel, "GUARDIAN_DELAY_SECONDS", 0.1)
    fake_run.on("scancel")
    states = iter(["PENDING", "CANCELLED"])

    def sleep(seconds: float) -> None:
        assert failed.cancel_marker.exists(), "a task that starts at this moment ends by itself"
        answer(fake_run, next(states, "CANCELLED"))  # the guardian has not heard of the cancel

    monkeypatch.setattr("time.sleep", sleep)
    told: list[str] = []
    cancel.cancel(failed, Slurm(fake_run), told.append)

    assert of_kind(fake_run, "scancel") == [("scancel", "50_0")]
    assert told == ["tft-50 is cancelled"]
    assert load_run_state(failed).cancelled


def test_no_second_task_is_made_for_a_group_that_is_about_to_start_again(
    failed: RunDir, fake_run: FakeRun, environment: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failed.submission.write_text(json.dumps(RECORD))
    monkeypatch.setattr("time.sleep", lambda seconds: answer(fake_run, "PENDING"))
    scale.scale(failed, 2, Slurm(fake_run), {}, print)
    assert ["--array=1" in call for call in of_kind(fake_run, "sbatch")] == [True]


def test_a_run_that_trains_saves_its_state_before_it_is_cancelled(
    saving: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(fake_run, "RUNNING", "PENDING", "CONFIGURING", "COMPLETING")
    told: list[str] = []

    def ends(seconds: float) -> None:
        assert saving.cancel_marker.exists()
        cancelled = [task for _, *tasks in of_kind(fake_run, "scancel") for task in tasks]
        assert cancelled == ["50_1", "50_2", "50_3"], "they would begin to train again"
        (saving.path / "checkpoint" / "step-7").mkdir(parents=True)
        answer(fake_run, "COMPLETED", "CANCELLED")

    monkeypatch.setattr("time.sleep", ends)
    cancel.cancel(saving, Slurm(fake_run), told.append)

    assert told[-1].startswith("tft-50 is cancelled. Its state after step 7 is saved: ")


def test_a_script_may_save_before_it_is_cancelled(
    tmp_path: Path, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, script="train.py", sums="tree"))
    fake_run.on("scancel")
    answer(fake_run, "RUNNING")

    def ends(seconds: float) -> None:
        assert mailbox.LEAVE_FILE in os.listdir(run.lease_dir(0)), "its launcher tells the ranks"
        assert not of_kind(fake_run, "scancel"), "Slurm would kill them after 30 seconds"
        answer(fake_run, "COMPLETED")

    monkeypatch.setattr("time.sleep", ends)
    told: list[str] = []
    cancel.cancel(run, Slurm(fake_run), told.append)
    assert told[0].startswith("tft-50 has up to four minutes to save its state. To stop it immediately: ")


def test_a_cancel_waits_though_slurm_does_not_always_answer(
    saving: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    answer(fake_run, "RUNNING")
    answers = iter(["", "COMPLETED"])

    def sleep(seconds: float) -> None:
        if state := next(answers):
            answer(fake_run, state)
        else:
            fake_run.on("squeue", code=1, err="Socket timed out")

    monkeypatch.setattr("time.sleep", sleep)
    cancel.cancel(saving, Slurm(fake_run), print)
    assert of_kind(fake_run, "scancel") == [("scancel", "50")]


def test_a_run_is_cancelled_on_a_full_disk(saving: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    answer(fake_run, "RUNNING")
    monkeypatch.setattr("time.sleep", lambda seconds: answer(fake_run, "COMPLETED"))
    told: list[str] = []
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (0, limits[1]))  # no file takes a byte
    try:
        cancel.cancel(saving, Slurm(fake_run), told.append)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert saving.cancel_marker.exists(), "its groups are told to save: there may be room on another disk"
    assert told[-1] == "tft-50 is cancelled"


def test_a_run_of_version_1_does_not_wait_for_a_last_save_that_it_does_not_know(
    tmp_path: Path, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, saves=True))
    fake_run.on("scancel")
    answer(fake_run, "RUNNING")
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)

    cancel.cancel(run, Slurm(fake_run), print)

    assert not run.lease_dir(0).exists()
    assert of_kind(fake_run, "scancel") == [("scancel", "50")]


@pytest.mark.parametrize(("state", "now"), [("RUNNING", True), ("PENDING", False)], ids=["told to", "nothing to save"])
def test_a_run_can_be_cancelled_at_once(
    saving: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, state: str, now: bool
) -> None:
    monkeypatch.setattr(cancel, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    answer(fake_run, state)
    cancel.cancel(saving, Slurm(fake_run), print, now=now)
    assert not saving.lease_dir(0).exists(), "no group is asked to save"
    assert saving.cancel_marker.exists(), "a task that starts later exits"
