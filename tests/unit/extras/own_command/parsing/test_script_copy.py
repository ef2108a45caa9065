"""Tests of `launcher/extras/own_command/parsing/script_copy.py`."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest

from launcher.extras.own_command.parsing.script_copy import save_script_copy, with_script_copy
from launcher.run.directory import RunDir


@pytest.mark.parametrize(
    ("line", "shebang", "expected"),
    [
        ("bash job.sh a b", "#!/bin/bash -u", "job.sh job.sh a b hu"),
        ("./job.sh a b", "#!/bin/bash -u", "./job.sh ./job.sh a b hu"),
        ("bash -e job.sh a b", "", "job.sh job.sh a b eh"),
        ("env A=1 bash job.sh a b", "", "job.sh job.sh a b h"),
    ],
)
def test_saved_copy_of_shell_script_sees_original_path_arguments_and_options(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, line: str, shebang: str, expected: str
) -> None:
    """The copy sees the original's path, arguments and shell options."""
    monkeypatch.chdir(tmp_path)
    Path("job.sh").write_text(f'{shebang}\necho "${{BASH_SOURCE[0]}} $0 $* ${{-//[Bc]/}}"\n')
    run = RunDir(tmp_path / "tft-1")
    run.path.mkdir()
    save_script_copy(run, line.split())
    Path("job.sh").write_text("echo that of the next run\n")
    result = subprocess.run(with_script_copy(line.split(), run.script), capture_output=True, text=True, check=False)
    assert (result.stdout, result.stderr) == (f"{expected}\n", "")
