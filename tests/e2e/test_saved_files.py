"""Nothing that a script has saved is taken away.

`tests/train/hooks/test_no_harm.py` tries many scripts without a launcher.
"""

from __future__ import annotations

import hashlib
import shlex
import sys
from pathlib import Path

import pytest

from launcher.train.hooks.saved_files import SAVED_SUFFIX, TEMP_LIST_SUFFIX, read_record
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

SCRIPT = f"{sys.executable} {REPOSITORY}/tests/trainers/saves.py"


def submitted(workspace: Workspace, tmp_path: Path, line: str) -> Terminal:
    (tmp_path / "out").mkdir()
    return Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--", *shlex.split(line))


def began(tmp_path: Path) -> list[int]:
    """The first step of each start."""
    return [*map(int, (tmp_path / "out/began").read_text().split())]


@pytest.mark.timeout(300)
def test_a_checkpoint_survives_a_kill_while_it_is_written_over(workspace: Workspace, tmp_path: Path) -> None:
    terminal = submitted(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out kill")
    assert terminal.process.wait(200) == 0, terminal.text
    assert began(tmp_path) == [1, 6]
    assert {path.name for path in (tmp_path / "out").glob("*.pt")} == {"last.pt", "best.pt", "model.pt"}


@pytest.mark.timeout(300)
def test_a_crash_behind_a_pipe_is_no_end(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text(f"{SCRIPT} {tmp_path}/out crash | tee {tmp_path}/log\n")
    terminal = submitted(workspace, tmp_path, f"bash {tmp_path}/job.sh")
    assert terminal.process.wait(200) == 0, terminal.text
    assert began(tmp_path) == [1, 11], "the whole checkpoint of step 10 stays"


@pytest.mark.timeout(300)
def test_what_is_saved_when_a_run_is_cancelled_stays(workspace: Workspace, tmp_path: Path) -> None:
    terminal = submitted(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out")
    eventually(lambda: (tmp_path / "out/last.pt").exists(), 100, "last.pt")
    workspace.launcher("cancel", terminal.run().name)
    terminal.process.wait(100)
    saved = hashlib.sha256((tmp_path / "out/last.pt").read_bytes()).hexdigest()
    assert saved == (tmp_path / "out/digest").read_text()


@pytest.mark.release
@pytest.mark.timeout(300)
def test_a_start_from_scratch_trains_on_and_the_old_checkpoint_is_named(workspace: Workspace, tmp_path: Path) -> None:
    terminal = submitted(workspace, tmp_path, f"{SCRIPT} {tmp_path}/out forget")
    assert terminal.process.wait(200) == 0, terminal.text
    assert began(tmp_path) == [1, 1]
    assert "started_over" in terminal.text


@pytest.mark.release
@pytest.mark.timeout(300)
def test_observing_hooks_find_the_checkpoint_without_linking_it(workspace: Workspace, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    command = shlex.split(f"{SCRIPT} {tmp_path}/out crash")
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--hooks=observe", "--", *command)
    assert terminal.process.wait(200) == 0, terminal.text
    assert began(tmp_path) == [1, 11]
    records = [read_record(path) for path in terminal.run().path.glob(f"ranks/*/*{SAVED_SUFFIX}")]
    assert records
    assert all(record.read_only for record in records)
    assert not [*terminal.run().path.glob(f"ranks/*/*{TEMP_LIST_SUFFIX}")], "no file was replaced"
