"""The launcher never removes or corrupts a file that a script has saved.

The trainer's no-harm tests cover many more scripts, without a launcher.
"""

from __future__ import annotations

import hashlib
import shlex
import sys
from pathlib import Path

import pytest

from launcher.extras.hooks.saved_files import SAVED_SUFFIX
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

SCRIPT = f"{sys.executable} {REPOSITORY}/tests/trainers/saves.py"


def submit_command(workspace: Workspace, tmp_path: Path, command_line: str) -> Terminal:
    (tmp_path / "out").mkdir()
    return Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--", *shlex.split(command_line))


def first_steps(tmp_path: Path) -> list[int]:
    """Return the first step of each attempt."""
    return [*map(int, (tmp_path / "out/began").read_text().split())]


@pytest.mark.timeout(300)
def test_command_killed_while_overwriting_checkpoint_resumes_from_previous_save(
    workspace: Workspace, tmp_path: Path
) -> None:
    terminal = submit_command(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out kill")
    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert first_steps(tmp_path) == [1, 6]
    assert {path.name for path in (tmp_path / "out").glob("*.pt")} == {"last.pt", "best.pt", "model.pt"}


@pytest.mark.release
@pytest.mark.timeout(300)
def test_command_restarts_after_crash_that_shell_pipeline_hides(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(f"{SCRIPT} {tmp_path}/out crash | tee {tmp_path}/log\n")
    terminal = submit_command(workspace, tmp_path, f"bash {tmp_path}/job.sh")
    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert first_steps(tmp_path) == [1, 11], "the complete checkpoint of step 10 must be kept"


@pytest.mark.timeout(300)
@pytest.mark.release
def test_launcher_does_not_alter_checkpoint_that_user_script_saves_on_cancel(
    workspace: Workspace, tmp_path: Path
) -> None:
    terminal = submit_command(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out")
    eventually(lambda: (tmp_path / "out/last.pt").exists(), 100, "last.pt is saved")
    workspace.launcher("cancel", terminal.run().name)
    terminal.wait_for_exit(100)
    saved = hashlib.sha256((tmp_path / "out/last.pt").read_bytes()).hexdigest()
    assert saved == (tmp_path / "out/digest").read_text()


@pytest.mark.release
@pytest.mark.timeout(300)
def test_command_that_restarts_from_scratch_stops_before_it_overwrites_its_checkpoint(
    workspace: Workspace, tmp_path: Path
) -> None:
    terminal = submit_command(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out forget")
    assert terminal.wait_for_exit(200) != 0, terminal.text
    assert first_steps(tmp_path) == [1, 1]
    assert f"the script did not load {tmp_path}/out/last.pt (step 10)" in terminal.text


@pytest.mark.release
@pytest.mark.timeout(300)
def test_hooks_in_observe_mode_record_checkpoint_without_replacing_files(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    command = shlex.split(f"{SCRIPT} {tmp_path}/out crash")
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--hooks=observe", "--", *command)
    assert terminal.wait_for_exit(200) == 0, terminal.text
    assert first_steps(tmp_path) == [1, 11]
    assert [*terminal.run().path.glob(f"ranks/*/*{SAVED_SUFFIX}")]
    assert "last.pt in place" in terminal.run().log(0, "out").read_text(), "no file was replaced"
