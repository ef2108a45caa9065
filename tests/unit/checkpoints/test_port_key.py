"""A run's key survives a scratch purge, and all running groups keep using the same one."""

import threading

import pytest

from launcher.checkpoints import port_key
from launcher.checkpoints.run_files import preserve_run_files
from tests.support import resumes


@pytest.fixture
def run(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    monkeypatch.setattr(port_key, "has_trained", lambda run: True)
    run = resumes.submit().run
    run.log(0, "out").touch()
    return run


def test_new_task_waits_for_the_key_that_a_running_group_restores(run):
    key = run.port_key.read_bytes()
    preserve_run_files(run)
    run.port_key.unlink()
    running_group = threading.Timer(0.2, preserve_run_files, [run])
    running_group.start()
    port_key.ensure_port_key(run, restore_seconds=60)
    running_group.join()
    assert run.port_key.read_bytes() == key
    assert run.port_key.stat().st_mode & 0o777 == 0o600


def test_run_without_any_running_group_gets_a_new_key(run):
    key = run.port_key.read_bytes()
    run.port_key.unlink()
    port_key.ensure_port_key(run, restore_seconds=0)
    assert len(run.port_key.read_bytes()) == len(key)
