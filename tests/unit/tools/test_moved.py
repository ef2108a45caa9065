"""A clone that was renamed can be used after `make setup`."""

from __future__ import annotations

import subprocess
import sys
import venv
from pathlib import Path

import pytest

from launcher.tools.moved import old_path
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("is_quoted", [True, False], ids=["Python 3.11", "Python 3.12"])
def test_virtual_environment_is_repaired_after_its_clone_is_moved(tmp_path: Path, is_quoted: bool) -> None:
    old, new = tmp_path / "old", tmp_path / "my new clone"
    venv.create(old / ".env", symlinks=True)

    (packages,) = old.glob(".env/lib/python*/site-packages")
    (packages / "__editable__.pth").write_text(f"{old}\n")
    (old / "module_of_the_clone.py").write_text("print(__file__)\n")

    program = old / ".env" / "bin" / "program"
    program.write_text(f"#!{old}/.env/bin/python3\nimport module_of_the_clone\n")
    program.chmod(0o755)
    activate = old / ".env" / "bin" / "activate"
    if not is_quoted:
        activate.write_text(activate.read_text().replace(f'"{old}/.env"', f"{old}/.env"))
    old.rename(new)

    update_command = [str(new / ".env/bin/python"), "-m", "launcher.tools.moved"]
    for expected_output in ("This clone was moved, so the paths in its environment were updated.\n", ""):
        result = subprocess.run(update_command, cwd=REPOSITORY, capture_output=True, text=True, check=True)
        assert result.stdout == expected_output

    result = subprocess.run(
        ["bash", "-c", f"source '{new}/.env/bin/activate' && program"],
        cwd="/",
        capture_output=True,
        text=True,
        check=True,
    )
    assert result.stdout == f"{new}/module_of_the_clone.py\n"


def test_old_path_is_read_from_an_environment_that_uv_created(tmp_path: Path) -> None:
    subprocess.run([sys.executable, "-m", "uv", "venv", "--python", sys.executable, tmp_path / "old"], check=True)
    assert old_path((tmp_path / "old").rename(tmp_path / "new")) == tmp_path / "old"
