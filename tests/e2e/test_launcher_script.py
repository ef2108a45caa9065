"""The installed `launcher` script works with another Python's PYTHONHOME, also after its environment was moved."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import sysconfig
import venv
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY


@pytest.mark.release
@pytest.mark.timeout(600)
@pytest.mark.parametrize("project", [".", "control"])
def test_installed_launcher_executable_keeps_pythonhome_and_works_after_venv_moves(
    tmp_path: Path, project: str
) -> None:
    source, old, new = tmp_path / "source", tmp_path / "old", tmp_path / "new place"
    for name in subprocess.check_output(["git", "ls-files", "-z"], cwd=REPOSITORY, text=True).split("\0")[:-1]:
        (source / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(REPOSITORY / name, source / name, follow_symlinks=False)
    venv.create(old / ".env", symlinks=True)
    (packages,) = old.glob(".env/lib/python*/site-packages")
    (packages / "dependencies.pth").write_text(f"{sysconfig.get_path('purelib')}\n")
    install = ["install", "--quiet", "--no-deps", "--no-index", "--no-build-isolation", "--ignore-installed"]
    pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--no-deps", "--no-build-isolation", "-w", str(tmp_path)]
    subprocess.run([*pip, str(source / project)], check=True, timeout=400)
    (wheel,) = tmp_path.glob("*.whl")
    subprocess.run([old / ".env/bin/python", "-m", "pip", *install, wheel], cwd=tmp_path, check=True, timeout=100)

    def check(clone: Path) -> None:
        env = {**os.environ, "PYTHONHOME": "/a/module", "TFT_OUTPUTS": str(tmp_path / "outputs")}
        command = [str(clone / ".env/bin/launcher"), "run", "printenv", "PYTHONHOME"]
        assert subprocess.check_output(command, cwd=tmp_path, env=env, text=True, timeout=60) == "/a/module\n"

    check(old)
    old.rename(new)
    subprocess.run([new / ".env/bin/python", "-m", "launcher.tools.moved"], cwd=tmp_path, check=True, timeout=60)
    check(new)
