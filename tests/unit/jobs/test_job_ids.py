"""Tests of `launcher/jobs/job_ids.py`."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest

from launcher.common.errors import UsageError
from launcher.jobs.job_ids import find_existing_run, is_part_of_run, resolve_run_name, select_replica
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.run_jobs import JobTag
from launcher.slurm.slurm_records import Job
from tests.support.fake_commands import FakeRun


@pytest.mark.parametrize("name", ["50", "50_1", "50_[1]", "50_[0-3%2]", "50_[0,2-7:2]", "50_[0-3,"])
def test_job_ids_of_the_first_array_need_no_query(run: RunDir, tmp_path: Path, fake_run: FakeRun, name: str) -> None:
    assert find_existing_run(Outputs(tmp_path), name, Slurm(fake_run)) == run
    assert not fake_run.calls
    assert select_replica(run, name) == (1 if name == "50_1" else None)
    assert select_replica(run, name, 0) == 0
    assert is_part_of_run(run, name) == (name != "50")


def test_replacement_is_found_by_its_tag_and_an_unrelated_job_is_rejected(run: RunDir, tmp_path: Path) -> None:
    def slurm_with(tag: JobTag) -> Slurm:
        job = Job(job_id=70, array_job_id=70, task=1, state="RUNNING", node="w1", reason="", tag=tag)
        return Mock(jobs=Mock(return_value=[job]))

    outputs = Outputs(tmp_path)
    assert resolve_run_name(outputs, "70_1", slurm_with(JobTag.create(run.manifest()))) == run.name
    with pytest.raises(UsageError, match="no run '70_1'"):
        find_existing_run(outputs, "70_1", slurm_with(JobTag.create()))


def test_task_of_a_users_array_is_an_entire_run(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_in_job_script("60_3", 1)
    run.path.mkdir(parents=True)
    assert Outputs(tmp_path).find("60_3") == run
    assert select_replica(run, "60_3") is None
    assert not is_part_of_run(run, "60_3")


def test_conventional_job_is_rejected_with_the_location_of_its_logs(tmp_path: Path) -> None:
    Outputs(tmp_path).conventional_job("7").mkdir(parents=True)
    with pytest.raises(UsageError, match=r"7 is a conventional job.*classic/7"):
        Outputs(tmp_path).find("7")
