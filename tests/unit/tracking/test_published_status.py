"""The file in which a guardian publishes a run's status."""

from __future__ import annotations

import json
import math
from pathlib import Path

from launcher.run.directory import RunDir
from launcher.slurm.slurm_records import Job
from launcher.tracking.published_status import read_published_status

STATUS_OF_2_0 = {
    "t": 3.0,
    "last_event": 1.0,
    "final_log_bytes": None,
    "queried_at": 2.0,
    "tasks": [[13, 12, 1, "RUNNING", "worker-1", "None"]],
    "status": {"training": {"validation": [{"dataset": "web", "loss": 2.5}, {"dataset": "code", "loss": None}]}},
    "screens": [[80, ["HEALTHY"]]],
    "cells": [],
    "exit_code": 0,
}


def test_status_of_version_2_0_is_read_and_written_in_the_current_form(tmp_path: Path) -> None:
    run = RunDir(tmp_path)
    run.groups.mkdir()
    run.published_status.write_text(json.dumps(STATUS_OF_2_0))
    published = read_published_status(run)
    assert published is not None
    assert published.jobs == [Job(job_id=13, array_job_id=12, task=1, state="RUNNING", node="worker-1", reason="None")]
    published.write(run)
    rewritten = read_published_status(run)
    assert rewritten is not None
    assert rewritten.jobs == published.jobs
    assert rewritten.validation["web"] == 2.5
    assert math.isnan(rewritten.validation["code"])

    run.published_status.write_text(json.dumps(STATUS_OF_2_0 | {"tasks": [[13, 12]]}))
    assert read_published_status(run) is None
