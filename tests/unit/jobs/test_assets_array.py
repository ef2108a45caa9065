"""The submission of `launcher assets --tasks`."""

import os

import pytest

from launcher.common.errors import QueryError
from launcher.jobs import assets_array
from launcher.slurm.commands import Slurm


def test_submission_times_out_if_sbatch_hangs(tmp_path, monkeypatch):
    for name in "sbatch", "srun":
        (tmp_path / name).write_text("#!/bin/sh\nsleep 5\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.environ['PATH']}")
    monkeypatch.setattr(assets_array, "SUBMISSION_TIMEOUT_SECONDS", 1)
    with pytest.raises(QueryError, match="sbatch did not respond"):
        assets_array.SubmititArray(2, [], Slurm(), print).submit(print, tmp_path / "logs")
