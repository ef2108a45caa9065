"""Files that a scratch purge has deleted are restored from a launcher's memory or from a checkpoint."""

from __future__ import annotations

import json
import shutil
from pathlib import Path

import pytest

from launcher.checkpoints.run_files import preserve_run_files
from tests.support import resumes
from tests.support.resumes import Submitted, submit


@pytest.fixture
def started(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Submitted:
    resumes.set_up(tmp_path, monkeypatch)
    started = submit()
    started.run.groups.mkdir(exist_ok=True)
    started.run.signature.write_text('{"--sums": "exact"}')
    started.run.log(0, "out").touch()
    return started


def test_launcher_restores_contents_and_permissions(started: Submitted) -> None:
    run = started.run
    run.submission.touch(0o600)
    paths = (run.manifest_path, run.config, run.signature, run.submission)
    before = [(path.read_bytes(), path.stat().st_mode) for path in paths]
    preserve_run_files(run)
    for path in paths:
        path.unlink()

    preserve_run_files(run)
    assert [(path.read_bytes(), path.stat().st_mode) for path in paths] == before


def test_new_task_restores_files_from_checkpoint_of_same_run(started: Submitted) -> None:
    run = started.run
    manifest = run.manifest()
    started.save(10)
    submit().save(20).rename(run.checkpoints / "step-20")
    for path in run.manifest_path, run.config, run.signature:
        path.unlink()

    preserve_run_files(run)
    assert (run.manifest(), run.config.read_text()) == (manifest, resumes.CONFIG)
    assert json.loads(run.signature.read_text())["--sums"] == "exact"


def test_deleted_run_does_not_reappear(started: Submitted) -> None:
    preserve_run_files(started.run)
    shutil.rmtree(started.run.path)
    started.run.path.mkdir()
    preserve_run_files(started.run)
    assert not [*started.run.path.iterdir()]
