"""`make setup` fails early with a clear reason, and recreates an environment that an earlier attempt left broken."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY


def write_script(path: Path, body: str) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(f"#!/bin/sh\n{body}\n")
    path.chmod(0o755)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """Return a copy of the build files with an installed environment, which a run could be using."""
    for name in ("Makefile", "requirements.txt", "requirements.lock", "pyproject.toml"):
        shutil.copy(REPOSITORY / name, tmp_path)
    shutil.copytree(REPOSITORY / "configs" / "recipes", tmp_path / "configs" / "recipes")
    write_script(tmp_path / "programs" / "apt-get", "touch apt-get-was-called")
    write_script(tmp_path / "programs" / "python3.10", "exit 1")  # Fails the version check.
    (tmp_path / ".env").mkdir()
    (tmp_path / ".env" / ".installed").touch()
    return tmp_path


def make(clone: Path, *args: str) -> subprocess.CompletedProcess[str]:
    env = {"PATH": f"{clone / 'programs'}:{os.environ['PATH']}"}
    return subprocess.run(["make", *args], cwd=clone, env=env, capture_output=True, text=True, timeout=60, check=False)


@pytest.mark.parametrize(
    ("python", "machine", "message"),
    [
        ("python3.10", "x86_64", "python3.10 is not Python 3.11, 3.12 or 3.13"),
        ("python3.99", "x86_64", "python3.99 is not Python 3.11, 3.12 or 3.13"),
        ("", "x86_64", "Python 3.11, 3.12 or 3.13 is needed"),
        (sys.executable, "aarch64", "torchft is not available for this machine's architecture (aarch64)"),
    ],
)
def test_make_setup_rejects_unsupported_python_or_architecture_without_changes(
    clone: Path, python: str, machine: str, message: str
) -> None:
    write_script(clone / "programs" / "uname", f"echo {machine}")

    result = make(clone, "setup", f"PYTHON={python}")

    assert result.returncode
    assert message in result.stdout
    assert (clone / ".env" / ".installed").exists()
    assert not (clone / "apt-get-was-called").exists()


@pytest.mark.parametrize(
    ("driver", "variables", "works"),
    [
        ("535.183.01", [], False),
        ("535.183.01", ["TORCH_CUDA="], True),
        ("580.65.06", [], True),
        ("NVIDIA-SMI has failed", [], True),
    ],
)
def test_make_setup_rejects_old_nvidia_driver_unless_torch_cuda_is_given(
    clone: Path, driver: str, variables: list[str], works: bool
) -> None:
    write_script(clone / "programs" / "nvidia-smi", f"echo '{driver}'")
    write_script(clone / ".env" / "bin" / "pip", "true")
    write_script(clone / ".env" / "bin" / "python", "true")
    (clone / ".env" / ".installed").unlink()
    result = make(clone, ".env/.installed", f"PYTHON={sys.executable}", "PIP=true", "COMPILE=true", *variables)
    assert ("make setup TORCH_CUDA=cu126" in result.stdout) is not works
    assert (result.returncode == 0) is works


@pytest.mark.parametrize(("build", "version"), [("cu126", "2.13.0"), ("cu132", "2.16.0"), ("cpu", "2.16.0")])
def test_make_setup_installs_the_oldest_torch_only_for_cuda_12(clone, build, version):
    write_script(clone / ".env/bin/pip", "true")
    write_script(clone / ".env/bin/python", "true")
    write_script(clone / ".env/bin/uv", 'echo "$@" > uv-arguments')
    (clone / ".env/.installed").unlink()

    result = make(clone, ".env/.installed", f"TORCH_CUDA={build}", "PIP=true", "COMPILE=true")

    assert result.returncode == 0, result.stderr
    assert (clone / "uv-arguments").read_text().endswith(f"--torch-backend {build} torch=={version}\n")
    assert f"\ntorch=={version}\n" in (clone / ".env/requirements.txt").read_text()
    assert "\ntriton==" not in (clone / ".env/requirements.lock").read_text()


@pytest.mark.parametrize("works", [True, False])
def test_make_setup_recreates_environment_only_if_its_python_is_broken_or_unsupported(clone: Path, works: bool) -> None:
    """An earlier attempt may have created the environment with a different Python."""
    write_script(clone / ".env" / "bin" / "pip", "true")
    write_script(clone / ".env" / "bin" / "python", "true" if works else "false")
    write_script(clone / "programs" / "python3.12", '[ "$*" != "-m venv --clear .env" ] || touch was-made-anew')
    (clone / ".env" / ".installed").unlink()

    result = make(clone, ".env/.installed", "PYTHON=python3.12", "PIP=true", "COMPILE=true")

    assert result.returncode == 0, result.stderr
    assert (clone / "was-made-anew").exists() is not works


@pytest.mark.parametrize(
    ("arguments", "has_packages", "guard_code", "is_rejected"),
    [
        ([".env/.installed"], True, 3, False),  # An update has only touched the requirements.
        ([".env/.installed"], False, 3, True),
        ([".env/.installed"], False, 0, False),
        ([".env/.installed"], False, 1, False),  # The environment is too broken to run the guard.
        (["setup", "PYTHON=python3.12"], True, 3, True),
        (["clean"], True, 3, True),
        (["clean"], True, 0, False),
    ],
)
def test_make_changes_the_environment_only_if_no_run_uses_it(clone, arguments, has_packages, guard_code, is_rejected):
    write_script(clone / ".env/bin/pip", "true")
    write_script(
        clone / ".env/bin/python",
        f"""case $* in
        *environment_guard) exit {guard_code} ;;
        *--dry-run*) exit {int(not has_packages)} ;;
        *--requirement*) touch installed ;;
        esac""",
    )
    write_script(clone / "programs/python3.12", '[ "$2" != venv ] || touch installed')
    os.utime(clone / ".env/.installed", (1e9, 1e9))

    result = make(clone, *arguments)

    has_changed = (clone / "installed").exists() or not (clone / ".env").exists()
    assert (bool(result.returncode), has_changed) == (is_rejected, not is_rejected), result.stderr


@pytest.mark.parametrize(
    ("has_packages", "guard_code", "pip_code", "version", "succeeds"),
    [
        (True, 3, 0, "old", True),
        (False, 3, 0, "old", False),
        (False, 0, 1, "old", False),
        (False, 0, 0, "new", True),
    ],
    ids=["current", "in use", "download fails", "outdated"],
)
def test_make_setup_replaces_the_packages_of_recipes(clone, has_packages, guard_code, pip_code, version, succeeds):
    write_script(
        clone / ".env/bin/python",
        f"""case $* in
        *environment_guard) exit {guard_code} ;;
        *--dry-run*) exit {int(not has_packages)} ;;
        *--no-deps\\ --target*) mkdir .env/recipes.new; touch .env/recipes.new/new; exit {pip_code} ;;
        esac""",
    )
    write_script(clone / ".env/recipes/old", "")

    result = make(clone, "setup")

    assert (result.returncode == 0) is succeeds, result.stderr
    assert [path.name for path in (clone / ".env/recipes").glob("[!.]*")] == [version]
    assert (clone / ".env/recipes/.installed").exists() is succeeds


def test_make_setup_adds_the_packages_of_recipes_during_a_run_that_cannot_have_used_them(clone):
    write_script(
        clone / ".env/bin/python",
        """case $* in
        *environment_guard) exit 3 ;;
        *--dry-run*) exit 1 ;;
        *--no-deps\\ --target*) mkdir .env/recipes.new ;;
        esac""",
    )
    shutil.rmtree(clone / ".env/recipes", ignore_errors=True)

    result = make(clone, "setup")

    assert result.returncode == 0, result.stderr
    assert (clone / ".env/recipes/.installed").exists()


def test_make_setup_finds_a_python_that_pyenv_hides_inside_the_clone(clone):
    (clone / ".python-version").write_text("3.13\n")
    for name in ("python3", "python3.13", "python3.11"):
        write_script(clone / "programs" / name, "exit 127")
    python = clone / "my versions" / "python"
    python.parent.mkdir()
    python.symlink_to(sys.executable)
    write_script(clone / "programs/python3.12", f'[ ! -e .python-version ] && exec "{python}" "$@"')

    result = make(clone, "--dry-run", "--always-make", ".env/.installed")

    assert f"'{python}' -m venv --clear .env" in result.stdout


def test_make_prints_no_traceback_for_an_environment_without_packages(clone):
    shutil.rmtree(clone / ".env", ignore_errors=True)
    venv.create(clone / ".env", symlinks=True)
    (clone / "launcher").symlink_to(REPOSITORY / "launcher")

    result = make(clone, "clean")

    assert (result.returncode, result.stderr) == (0, "")
