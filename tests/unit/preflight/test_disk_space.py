"""The plan warns if the checkpoints will not fit."""

import shutil
from types import SimpleNamespace

import pytest

from launcher.preflight import checks
from tests.support import resumes

CHECKPOINT_BYTES = 96 * 10**9


@pytest.mark.parametrize(
    ("first", "last", "keep", "keep_every", "count"),
    [(0, 20, 3, 0, 2), (0, 95, 3, 0, 4), (0, 95, 0, 0, 10), (0, 95, 3, 20, 7), (75, 95, 3, 0, 3), (45, 95, 2, 20, 4)],
)
def test_plan_warns_only_below_the_space_for_the_final_save(
    tmp_path, monkeypatch, first, last, keep, keep_every, count
):
    resumes.set_up(tmp_path, monkeypatch)
    check_model = checks.run_model_check
    monkeypatch.setattr(checks, "run_model_check", lambda *args: check_model(*args)._replace(parameters=8 * 10**9))
    flags = f"--checkpoint.enable --checkpoint.interval=10 --checkpoint.keep_latest_k={keep} --training.steps={last}"
    resume = str(resumes.submit(*flags.split()).save(first)) if first else ""
    disk = SimpleNamespace(free=count * CHECKPOINT_BYTES)
    monkeypatch.setattr(shutil, "disk_usage", lambda folder: disk)

    assert "will not fit" not in resumes.submit(*flags.split(), resume=resume, keep_every=keep_every).text
    disk.free -= 1
    assert f"need up to {96 * count} GB" in resumes.submit(*flags.split(), resume=resume, keep_every=keep_every).text
