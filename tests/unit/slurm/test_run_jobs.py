"""Which of the jobs that squeue lists belong to a run."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from dataclasses import replace
from subprocess import CompletedProcess

import pytest

from launcher.common.errors import KitError, QueryError
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.run_jobs import JobTag, forget_purged_jobs
from tests.support.fake_commands import FakeRun
from tests.support.runs import MANIFEST


def line(array: int, tag: JobTag | None = None, fields: str = "1|RUNNING|w1", arguments: str = "") -> str:
    script = f"/tmp/{tag.directory_prefix}x/job.sh" if tag else "/home/job.sh"
    return f"{array}|{array}|{fields}|N/A|(null)|main|None|100|N/A||{script}{arguments}\n"


def task_names(run: RunDir, fake_run: FakeRun, *lines: str) -> list[str]:
    fake_run.on("squeue", out="".join(lines))
    return [task.name for job in Slurm(fake_run).tasks(run) for task in job.group_tasks]


def test_job_arrays_tagged_for_a_run_are_found_with_one_slurm_query(run: RunDir, fake_run: FakeRun) -> None:
    ours, theirs = JobTag.create(MANIFEST), JobTag.create(replace(MANIFEST, created=5.0))
    assert task_names(run, fake_run, line(50), line(7, ours), line(8, theirs), line(9)) == ["7_1", "50_1"]
    assert len(fake_run.calls) == 1


def test_task_lookup_finds_job_whose_script_arguments_contain_a_pipe_and_a_newline(
    run: RunDir, fake_run: FakeRun
) -> None:
    assert task_names(run, fake_run, line(7, JobTag.create(MANIFEST), arguments=" a|b\nc"), line(50)) == ["7_1", "50_1"]


@pytest.mark.parametrize(
    ("old", "new", "expected"),
    [
        ("1|RUNNING|w1", "1|PENDING|", ["50_1", "7_1"]),
        ("1|RUNNING|w1", "1|RUNNING|w2", ["7_1", "50_1"]),
        ("1|COMPLETING|w1", "1|FAILED|w2", ["7_1", "50_1"]),
        ("1|CANCELLED|w1", "1|FAILED|w2", ["7_1", "50_1"]),
        ("1|FAILED|w1", "1|CANCELLED|", ["50_1", "7_1"]),
        ("1|RUNNING|w1", "N/A|CANCELLED|", ["50_1"]),
    ],
)
@pytest.mark.parametrize("is_tagged", [True, False], ids=["tag", "marker of an earlier version"])
def test_task_lookup_sorts_duplicate_tasks_by_state_and_job_id_and_omits_those_without_an_index(
    run: RunDir, fake_run: FakeRun, old: str, new: str, expected: list[str], is_tagged: bool
) -> None:
    if not is_tagged:
        run.register_array(7)
    tag = JobTag.create(MANIFEST) if is_tagged else None
    assert task_names(run, fake_run, line(50, fields=old), line(7, tag, new)) == expected


def test_reused_job_id_with_another_tag_does_not_belong_to_the_run(run: RunDir, fake_run: FakeRun) -> None:
    run.manifest_path.unlink()
    run.create(replace(MANIFEST, created=time.time() - 86400))
    run.register_array(70)
    assert task_names(run, fake_run, line(50, JobTag.create()), line(70, JobTag.create())) == []


def test_run_forgets_old_job_ids_missing_from_queue_only_if_slurm_lists_another_of_its_jobs(run: RunDir) -> None:
    for array in (60, 70, 80):
        run.register_array(array)
    for array in (60, 70):
        os.utime(run.array_marker(array), (0, 0))

    forget_purged_jobs(run, [], time.time())
    assert run.array_job_ids() == [50, 60, 70, 80], "the run may be on another cluster"
    forget_purged_jobs(run, [70], time.time())
    assert run.array_job_ids() == [70, 80], "job 80 may be newer than the query"


def test_task_lookup_raises_if_run_manifest_is_unreadable(run: RunDir, fake_run: FakeRun) -> None:
    run.manifest_path.unlink()
    run.manifest_path.mkdir()
    with pytest.raises(QueryError, match="cannot be read"):
        Slurm(fake_run).tasks(run)


def slurm_that_creates_job_7(fake_run: FakeRun, *, code: int = 0, keeps_path: bool = True) -> Slurm:
    def run_command(argv: Sequence[str]) -> CompletedProcess[str]:
        if argv[0] != "sbatch":
            return fake_run(argv)
        fake_run.on("squeue", out=line(50) + line(7, JobTag.parse(argv[-1]) if keeps_path else None))
        return CompletedProcess(argv, code, "" if code else "7\n", "Socket timed out" if code else "")

    return Slurm(run_command)


def test_submit_to_run_finds_its_job_by_tag_if_sbatch_reply_is_lost(run: RunDir, fake_run: FakeRun) -> None:
    assert slurm_that_creates_job_7(fake_run, code=1).submit_to_run(run, [], "job.sh") == 7
    assert run.array_job_ids() == [50], "a tagged array needs no marker"


def test_job_array_is_registered_with_run_if_sbatch_wrapper_drops_its_tag(run: RunDir, fake_run: FakeRun) -> None:
    slurm_that_creates_job_7(fake_run, keeps_path=False).submit_to_run(run, [], "job.sh")
    assert run.array_job_ids() == [7, 50]


def test_submit_to_run_cancels_its_new_job_array_if_the_run_was_cancelled_meanwhile(
    run: RunDir, fake_run: FakeRun
) -> None:
    run.cancel_marker.touch()
    fake_run.on("scancel")
    with pytest.raises(KitError, match="tft-50 has ended"):
        slurm_that_creates_job_7(fake_run).submit_to_run(run, [], "job.sh")
    assert fake_run.calls[-1] == ("scancel", "7")
