"""Tests of adding, removing and moving the replica groups of a submitted run."""

from __future__ import annotations

import json
import re
import time
from collections.abc import Mapping
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from launcher.common.errors import UsageError
from launcher.common.events.event_types import LaunchEvent, MoveEvent
from launcher.common.events.launcher_log import record_event
from launcher.jobs import runs, scale
from launcher.run.directory import Outputs, RunDir
from launcher.slurm import new_tasks
from launcher.slurm.commands import Slurm
from launcher.tracking.watcher import load_run_state
from tests.support.events import add_event, training_state, with_manifest
from tests.support.fake_commands import FakeRun
from tests.support.fake_sleep import replace_sleep
from tests.support.runs import MANIFEST
from tests.support.slurm_queue import calls_of, set_task_states

SUBMISSION = {
    "flags": ["--array=0-1", "--partition=p", "--dependency=x"],
    "job": ["slurm/replica-group.sbatch", "mine.py", "--its flag"],
    "environment": {"TFT_DEVICE": "cpu", "TORCHFT_LIGHTHOUSE": "http://old:1"},
}
COPIED_JOB = ["job.sh", *SUBMISSION["job"][1:]]
RUN_ENV = {"LOSS_WEIGHT": "100"}


def command_events(run: RunDir) -> list[tuple[str, object]]:
    recorded = (json.loads(path.read_text()) for path in sorted(run.path.glob("command.*.jsonl")))
    return [(event["kind"], event.get("replicas")) for event in recorded]


def submissions(fake_run: FakeRun) -> list[tuple[str, ...]]:
    """Return the sbatch calls, without the temporary directory of the job script."""
    return [tuple(re.sub(r".*/tft-job-[^/]+/", "", word) for word in call) for call in calls_of(fake_run, "sbatch")]


@pytest.fixture
def sbatch_env(fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
    """The environment of the latest submission. The queried launcher submits it, in the run's environment."""
    captured_env: dict[str, str] = {}

    def slurm_with(env: Mapping[str, str], folder: str | None) -> Slurm:
        captured_env.update(env)
        return Slurm(fake_run)

    def query_groups(run: RunDir, request: Mapping[str, Any], replicas: list[int], seconds: float) -> object:
        if request["do"] == "resubmit":
            new_tasks.submit_replacements(
                run, request["replicas"], RUN_ENV, request["exclude"], on_idle_nodes=request["idle"], source=replicas[0]
            )
        return {replicas[0]: {"error": ""}}

    monkeypatch.setattr(new_tasks, "Slurm", slurm_with)
    monkeypatch.setattr("launcher.run.mailbox.query_groups", query_groups)
    monkeypatch.setattr(Slurm, "task_fields", lambda slurm, names: {name: {} for name in names})
    monkeypatch.setattr(Slurm, "batch_script", lambda slurm, name: "#!/bin/sh\n")
    monkeypatch.setattr(Slurm, "excluded_nodes", lambda slurm, name: [])
    fake_run.on("sbatch", out="61\n")
    return captured_env


def test_scale_up_copies_a_task_with_its_flags_and_environment(
    run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.submission.write_text(json.dumps({**SUBMISSION, "flags": [*SUBMISSION["flags"], "--begin=22:00"]}))
    set_task_states(fake_run, "RUNNING", "RUNNING")
    monkeypatch.setenv("LOSS_WEIGHT", "1")
    messages: list[str] = []

    scale.scale(run, 4, Slurm(fake_run), messages.append)

    assert submissions(fake_run) == [("sbatch", "--parsable", "--partition=p", "--array=2,3", *COPIED_JOB)]
    assert sbatch_env == {**RUN_ENV, "TFT_DEVICE": "cpu", "TFT_RUN": "tft-50"}
    assert (run.array_job_ids(), command_events(run)) == ([50, 61], [("resize", 4)])
    assert messages == ["tft-50 grows to 4 replica groups: a copy of task 50_0 starts the missing groups"]


def test_queued_run_shrinks_but_does_not_grow(run: RunDir, fake_run: FakeRun) -> None:
    run.submission.write_text(json.dumps(SUBMISSION))
    set_task_states(fake_run, "PENDING", "PENDING")
    fake_run.on("scancel")
    with pytest.raises(UsageError, match="wait until a task starts"):
        scale.scale(run, 3, Slurm(fake_run), print)
    scale.scale(run, 1, Slurm(fake_run), print)
    assert command_events(run) == [("resize", 1)]


def test_scale_up_does_not_copy_a_group_on_idle_nodes(
    run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str]
) -> None:
    run.submission.write_text(json.dumps({**SUBMISSION, "idle_flags": ["--partition=preemptible"]}))
    set_task_states(fake_run, "PENDING", "PENDING", "RUNNING")
    with pytest.raises(UsageError, match="no running task to copy"):
        scale.scale(run, 4, Slurm(fake_run), print)

    set_task_states(fake_run, "PENDING", "RUNNING", "RUNNING")
    messages: list[str] = []
    scale.scale(run, 4, Slurm(fake_run), messages.append)
    assert "a copy of task 50_1" in messages[0]
    assert "--partition=preemptible" not in submissions(fake_run)[0]


def test_copy_is_submitted_from_the_original_clone_and_fails_if_that_was_moved(run: RunDir, tmp_path: Path) -> None:
    """Users try changes in a second clone, and sbatch would not find the job script from a subdirectory."""
    clone, programs = tmp_path / "clone", tmp_path / "bin"
    clone.mkdir()
    programs.mkdir()
    (programs / "sbatch").write_text('#!/bin/sh\npwd > place\necho "$TFT_ENV" >> place\necho 61\n')
    (programs / "sbatch").chmod(0o755)
    submission = new_tasks.Submission(job=SUBMISSION["job"], folder=str(clone))
    env = {"PATH": f"{programs}:/usr/bin:/bin", "TFT_ENV": "/other/packages"}

    new_tasks.submit_idle_groups(run, submission, [2], env)
    assert (clone / "place").read_text() == f"{clone}\n\n"

    clone.rename(tmp_path / "moved")
    with pytest.raises(UsageError, match=r"/clone no longer exists\. Restore it"):
        new_tasks.submit_idle_groups(run, submission, [2], env)


def test_scale_up_excludes_nodes_that_the_user_moved_a_group_away_from(
    run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.submission.write_text(json.dumps({**SUBMISSION, "flags": ["--exclude", "w7", "--partition=p"]}))
    monkeypatch.setattr(Slurm, "excluded_nodes", lambda slurm, name: ["w7"])
    set_task_states(fake_run, "RUNNING", "RUNNING")
    nodes = "".join(f"main*|worker-{number}|idle|gpu:8\n" for number in range(4))
    fake_run.on("sinfo", out=nodes)
    fake_run.on("scontrol", "show", "job", out="JobId=50 Reservation=(null)")
    for replica in (0, 1):
        record_event(run.events(replica), LaunchEvent(nodes=[f"worker-{replica}"]), replica=replica, attempt=1)
    runs.record_user_event(run, MoveEvent(nodes=["worker-2"]))

    scale.scale(run, 3, Slurm(fake_run), print)
    flags = ["--partition=p", "--exclude=w7,worker-2", "--array=2"]
    assert submissions(fake_run) == [("sbatch", "--parsable", *flags, *COPIED_JOB)]
    assert load_run_state(run).get_or_add_group(2).excluded_nodes == ["worker-2"], (
        "the guardian needs this list to lift the exclusion later"
    )


def test_scale_down_warns_if_it_keeps_preemptible_groups_on_idle_nodes(
    run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str]
) -> None:
    run.submission.write_text(json.dumps({**SUBMISSION, "idle_flags": ["--nice=1000000"]}))
    set_task_states(fake_run, "RUNNING", "RUNNING", "RUNNING", "RUNNING", "PENDING")
    fake_run.on("scancel")
    messages: list[str] = []

    scale.scale(run, 4, Slurm(fake_run), messages.append)

    assert "can still be preempted (2, 3)" in messages[0]
    assert "`scale --replicas 2`" in messages[0]


def test_scale_up_waits_for_exiting_groups_before_resubmitting_and_warns_if_the_wait_times_out(
    run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    run.submission.write_text(json.dumps(SUBMISSION))
    set_task_states(fake_run, "RUNNING", "COMPLETING")
    replace_sleep(monkeypatch, lambda seconds: set_task_states(fake_run, "RUNNING", "CANCELLED"))
    scale.scale(run, 2, Slurm(fake_run), print)
    assert "--array=1" in calls_of(fake_run, "sbatch")[0]

    set_task_states(fake_run, "RUNNING", "COMPLETING")
    monkeypatch.setattr(scale, "TASK_EXIT_TIMEOUT_SECONDS", 0.0)
    messages: list[str] = []
    scale.scale(run, 2, Slurm(fake_run), messages.append)
    assert "still exiting" in messages[0]


def test_scale_down_that_would_remove_all_training_groups_is_rejected(run: RunDir, fake_run: FakeRun) -> None:
    """Group 0 has no task, and group 1, the only one that is training, would be removed."""
    fake_run.on("squeue", out="51|50|1|RUNNING|worker-1|N/A|(null)|main|None\n")
    membership = {"t": time.time(), "kind": "membership", "quorum_id": 3, "members": [[1, "replica_1:u", 7]]}
    commit = {"t": time.time(), "kind": "commit", "replica": 1, "step": 7, "committed": True}
    (run.path / "lighthouse.1.jsonl").write_text("".join(json.dumps(event) + "\n" for event in (membership, commit)))
    with pytest.raises(UsageError, match="would remove all replica groups that are training"):
        scale.scale(run, 1, Slurm(fake_run), print)
    assert calls_of(fake_run, "sbatch") == []


def test_scale_down_cancels_the_highest_numbered_groups(run: RunDir, fake_run: FakeRun) -> None:
    set_task_states(fake_run, "RUNNING", "RUNNING", "PENDING")
    fake_run.on("scancel")

    scale.scale(run, 1, Slurm(fake_run), print)
    assert calls_of(fake_run, "scancel") == [("scancel", "50_1", "50_2")]
    assert command_events(run) == [("resize", 1)]


@pytest.mark.parametrize(
    ("replicas", "states", "message"),
    [
        (2, ("COMPLETED", "CANCELLED"), "tft-50 has ended"),
        (3, ("PENDING",), "no running task to copy"),
    ],
)
def test_scale_rejects_ended_run_or_queued_run_from_plain_sbatch(
    run: RunDir, fake_run: FakeRun, replicas: int, states: tuple[str, ...], message: str
) -> None:
    set_task_states(fake_run, *states)
    with pytest.raises(UsageError, match=message):
        scale.scale(run, replicas, Slurm(fake_run), print)
    assert command_events(run) == []


def test_scale_after_plain_sbatch_has_a_running_task_copy_itself_with_its_exclusions(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    set_task_states(fake_run, "PENDING", "RUNNING")
    monkeypatch.setattr(Slurm, "excluded_nodes", lambda *_: ["w7"])
    with pytest.raises(UsageError, match=r"50_1: .* did not confirm .* repeat this command"):
        scale.scale(run, 4, Slurm(fake_run), print)
    assert command_events(run) == []

    query = Mock(return_value={1: {"error": ""}})
    monkeypatch.setattr("launcher.run.mailbox.query_groups", query)
    scale.scale(run, 4, Slurm(fake_run), print)
    request = {"do": "resubmit", "replicas": [2, 3], "exclude": ["w7"], "idle": False, "own": True}
    assert query.call_args.args[1:3] == (request, [1])
    assert command_events(run) == [("resize", 4)]


def test_scale_rejects_more_groups_than_micro_batches(tmp_path: Path, fake_run: FakeRun) -> None:
    small = Outputs(tmp_path).run_for_array(50)
    small.create(replace(MANIFEST, micro_batches=3))
    set_task_states(fake_run, "RUNNING")
    with pytest.raises(UsageError, match=r"cannot scale tft-50 to .* micro-batches"):
        scale.scale(small, 4, Slurm(fake_run), print)


def test_scale_rejects_growing_a_custom_script_run_beyond_its_initial_group_count(
    tmp_path: Path, fake_run: FakeRun
) -> None:
    run = Outputs(tmp_path).run_for_array(50)
    run.create(replace(MANIFEST, script="mine.py"))
    set_task_states(fake_run, "RUNNING")
    with pytest.raises(UsageError, match="at most 2 replica groups"):
        scale.scale(run, 3, Slurm(fake_run), print)


def test_scale_up_does_not_resubmit_a_group_that_is_being_requeued(
    failed_run: RunDir, fake_run: FakeRun, sbatch_env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    failed_run.submission.write_text(json.dumps(SUBMISSION))
    replace_sleep(monkeypatch, lambda seconds: set_task_states(fake_run, "RUNNING"))
    scale.scale(failed_run, 2, Slurm(fake_run), print)
    assert ["--array=1" in call for call in calls_of(fake_run, "sbatch")] == [True]


@pytest.mark.parametrize(
    ("size", "saves", "problem", "error"),
    [
        (1, True, "", ""),
        (1, False, "", "would lose its steps"),
        (1, True, "No space left on device", "its latest checkpoint was not saved"),
        (2, True, "", "no second replica group is training"),
    ],
)
def test_only_training_group_may_move_only_if_the_run_has_one_group_that_saves(
    run: RunDir, fake_run: FakeRun, size: int, saves: bool, problem: str, error: str
) -> None:
    state = with_manifest(training_state(1), saves=saves)
    state.target_group_count = size
    add_event(state, 111.0, "checkpoint", 0, attempt=1, step=20, problem=problem)
    set_task_states(fake_run, "RUNNING")
    fake_run.on("sinfo", out="main*|w0|alloc|gpu:8\nmain*|w1|idle|gpu:8\n")
    with pytest.raises(UsageError, match=error) if error else nullcontext():
        assert scale._nodes_to_vacate(run, state, [], Slurm(fake_run)) == ["w0"]
