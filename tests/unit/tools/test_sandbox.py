"""The sandbox modifies only its own directories. tests/e2e tests the daemons that it starts."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from launcher.common.errors import KitError, UsageError
from launcher.lighthouse import guardian_process
from launcher.tools.sandbox import MARKER_FILE, Sandbox


@pytest.fixture(autouse=True)
def _as_root(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("os.geteuid", lambda: 0)
    monkeypatch.setattr("shutil.which", lambda program: program)


def test_sandbox_rejects_a_directory_that_it_did_not_create(tmp_path: Path) -> None:
    thesis = tmp_path / "mine" / "thesis.tex"
    thesis.parent.mkdir()
    thesis.write_text("years of work")
    for action in (Sandbox(thesis.parent).down, Sandbox(thesis.parent).up, Sandbox(thesis).down):
        with pytest.raises(UsageError, match="is not a sandbox directory"):
            action()
    assert thesis.read_text() == "years of work"


def test_sandbox_down_removes_its_directory(tmp_path: Path) -> None:
    assert not Sandbox(tmp_path / "none").down()

    folder = tmp_path / "mine"
    folder.mkdir()
    for name in (MARKER_FILE, "slurm.conf"):
        (folder / name).touch()
    assert Sandbox(folder).down()
    assert not folder.exists()


def test_sandbox_down_kills_guardians(tmp_path: Path) -> None:
    (tmp_path / MARKER_FILE).touch()
    sandbox = Sandbox(tmp_path)
    argv = [sys.executable, "-c", "import time; time.sleep(20)", guardian_process.__name__]
    with subprocess.Popen(argv, env={"SLURM_CONF": str(sandbox.conf)}) as guardian:
        assert sandbox.down()
        assert guardian.wait(10) == -signal.SIGKILL


def test_sandbox_network_is_required_to_disconnect_a_node_and_changes_the_lighthouse_host(tmp_path: Path) -> None:
    sandbox = Sandbox(tmp_path)
    with pytest.raises(KitError, match="sandbox up --network"):
        sandbox.disconnect_node("worker-0")
    assert sandbox.environment()["TFT_LIGHTHOUSE_HOST"] == "127.0.0.1"
    (tmp_path / "net").mkdir()
    sandbox._write_hosts_files("198.18.7", ["worker-0"])
    assert "198.18.7.10 worker-0" in (tmp_path / "net" / "hosts").read_text()
    assert sandbox.environment()["TFT_LIGHTHOUSE_HOST"] == "198.18.7.1"


@pytest.mark.parametrize(
    ("program", "owner", "is_killed"),
    [("slurmstepd", "mine", True), ("slurmstepd", "other", False), ("tail", "mine", False)],
)
def test_sandbox_down_recognizes_its_slurmstepd_without_an_environment_by_the_open_log(
    tmp_path: Path, program: str, owner: str, is_killed: bool
) -> None:
    for name in ("mine", "other"):
        (tmp_path / name / "log").mkdir(parents=True)
        (tmp_path / name / MARKER_FILE).touch()
    executable = tmp_path / program
    executable.symlink_to("/bin/sh")

    with (tmp_path / owner / "log/slurmd.log").open("w") as log:
        process = subprocess.Popen([executable], env={}, stdin=subprocess.PIPE, stdout=log)
    try:
        Sandbox(tmp_path / "mine").down()
    finally:
        process.communicate(timeout=30)  # A shell that has survived exits at the end of its input.
    assert process.returncode == (-signal.SIGKILL if is_killed else 0)
