"""`make setup` says at once why it cannot work, and an environment that an earlier attempt has spoilt is made anew."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY


def program(path: Path, does: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{does}\n")
    path.chmod(0o755)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """With an environment in which a run may train right now."""
    for name in ("Makefile", "requirements.txt", "requirements.lock", "pyproject.toml"):
        shutil.copy(REPOSITORY / name, tmp_path)
    program(tmp_path / "programs" / "apt-get", "touch apt-get-was-called")
    program(tmp_path / "programs" / "python3.10", "exit 1")  # it is asked whether it fits
    (tmp_path / ".env").mkdir()
    (tmp_path / ".env" / ".installed").touch()
    return tmp_path


def make(clone: Path, *words: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": f"{clone / 'programs'}:{os.environ['PATH']}"}
    return subprocess.run(["make", *words], cwd=clone, env=env, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    ("python", "machine", "says"),
    [
        ("python3.10", "x86_64", "python3.10 is not Python 3.11, 3.12 or 3.13"),
        ("python3.99", "x86_64", "python3.99 is not Python 3.11, 3.12 or 3.13"),
        ("", "x86_64", "Python 3.11, 3.12 or 3.13 is needed"),
        (sys.executable, "aarch64", "torchft is not available for this machine's architecture (aarch64)"),
    ],
)
def test_what_cannot_work_changes_nothing(clone: Path, python: str, machine: str, says: str) -> None:
    program(clone / "programs" / "uname", f"echo {machine}")

    done = make(clone, "setup", f"PYTHON={python}")

    assert done.returncode
    assert says in done.stdout
    assert (clone / ".env" / ".installed").exists()
    assert not (clone / "apt-get-was-called").exists()


@pytest.mark.parametrize(
    ("driver", "chosen", "works"),
    [
        ("535.183.01", [], False),
        ("535.183.01", ["TORCH_CUDA="], True),
        ("580.65.06", [], True),
        ("NVIDIA-SMI has failed", [], True),
    ],
)
def test_an_old_driver_is_noticed_before_torch_is_loaded(
    clone: Path, driver: str, chosen: list[str], works: bool
) -> None:
    program(clone / "programs" / "nvidia-smi", f"echo '{driver}'")
    program(clone / ".env" / "bin" / "pip", "true")
    program(clone / ".env" / "bin" / "python", "true")
    (clone / ".env" / ".installed").unlink()
    done = make(clone, ".env/.installed", f"PYTHON={sys.executable}", "PIP=true", "COMPILE=true", *chosen)
    assert ("make setup TORCH_CUDA=cu126" in done.stdout) is not works
    assert (done.returncode == 0) is works


@pytest.mark.parametrize("works", [True, False])
def test_an_environment_is_made_anew_if_its_python_does_not_fit(clone: Path, works: bool) -> None:
    """An earlier attempt may have made it, with another Python."""
    program(clone / ".env" / "bin" / "pip", "true")
    program(clone / ".env" / "bin" / "python", "true" if works else "false")
    program(clone / "programs" / "python3.12", '[ "$*" != "-m venv --clear .env" ] || touch was-made-anew')
    (clone / ".env" / ".installed").unlink()

    done = make(clone, ".env/.installed", "PYTHON=python3.12", "PIP=true", "COMPILE=true")

    assert done.returncode == 0, done.stderr
    assert (clone / "was-made-anew").exists() is not works
