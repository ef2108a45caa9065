"""Checkpoints and uploads contain none of the user's shell commands, which may hold credentials."""

import shutil

import pytest

from launcher.extras.object_storage.uploader import upload_run
from launcher.train.checkpoint_files import copy_run_files
from tests.support import resumes
from tests.support.resumes import submit

pytestmark = pytest.mark.torch
COMMANDS = {"on_alert": ": https://hooks.invalid/PRIVATE", "after_checkpoint": ": --token PRIVATE"}


@pytest.fixture
def saved(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    return submit("--checkpoint.enable", **COMMANDS)


def leaks(folder):
    assert list(folder.rglob("run.json"))
    return [path for path in folder.rglob("*") if path.is_file() and b"PRIVATE" in path.read_bytes()]


def test_checkpoint_has_no_commands_but_the_owners_resume_inherits_them(saved):
    checkpoint = saved.save(3, has_run_files=False)
    copy_run_files(checkpoint, [])
    assert not leaks(checkpoint)

    for source in (saved.name, str(checkpoint)):
        manifest = submit(resume=source).run.manifest()
        assert {name: getattr(manifest, name) for name in COMMANDS} == COMMANDS


def test_checkpoint_of_a_resume_that_changed_the_commands_has_neither_version(saved):
    saved.save(3)
    checkpoint = submit(resume=saved.name, on_alert=": PRIVATE too").save(4, has_run_files=False)
    copy_run_files(checkpoint, [])
    assert not leaks(checkpoint)


def test_upload_omits_the_commands_of_an_earlier_version_and_continues_its_upload(saved, tmp_path):
    bucket = tmp_path / "bucket"
    bucket.mkdir()
    shutil.copy(saved.run.manifest_path, saved.save(3))
    upload_run(saved.run, f"file://{bucket}")
    assert len(list(bucket.rglob("run.json"))) == 2
    assert not leaks(bucket)

    shutil.copy(saved.run.manifest_path, bucket / saved.name)
    saved.save(4)
    upload_run(saved.run, f"file://{bucket}")
    assert not leaks(bucket / saved.name / "checkpoint" / "step-4")
