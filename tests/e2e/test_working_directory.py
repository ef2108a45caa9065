"""The launcher imports nothing from the working directory, except the user's own clone and the modules of a config."""

from __future__ import annotations

import os
import shutil
import sys
from pathlib import Path

import pytest

from launcher.config.user_modules import allow_user_modules
from tests.support.paths import REPOSITORY
from tests.support.privileges import (
    OTHER_USERS,
    require,
)
from tests.support.workspace import Workspace

LAUNCHER = str(Path(sys.executable).with_name("launcher"))
STANDARD_MODULES = ("secrets", "random", "queue", "json", "socket", "signal", "pickle", "typing")
#: Modules that Python imports before it starts the module of ``python -m``, and dependencies of the launcher.
EARLY_MODULES, DEPENDENCIES = ("types", "functools"), ("yaml", "typer", "psutil")
NOBODY = 65534


def plant_modules(folder: Path, *names: str) -> None:
    """Create modules that leave a file in ``folder`` and fail if they are imported."""
    for name in names:
        (folder / f"{name}.py").write_text(f"open({str(folder / f'{name}.imported')!r}, 'w')\nraise SystemExit(99)\n")


def imported_modules(folder: Path) -> list[str]:
    return [path.stem for path in folder.glob("*.imported")]


@pytest.fixture
def shell(workspace: Workspace, tmp_path: Path) -> Workspace:
    return Workspace(tmp_path, {**workspace.env, "TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1"})


@pytest.fixture
def clone(shell: Workspace) -> Workspace:
    """A clone whose version differs from the installed one."""
    ignored = shutil.ignore_patterns("train", "packaged")
    shutil.copytree(REPOSITORY / "launcher", shell.root / "launcher", ignore=ignored)
    for name in ("train", "packaged"):
        (shell.root / "launcher" / name).symlink_to(REPOSITORY / "launcher" / name)
    with (shell.root / "launcher/__init__.py").open("a") as file:
        file.write("__version__ = 'of-the-clone'\nopen('package-loads', 'a').write('.')\n")
    return shell


def test_cli_and_its_child_processes_ignore_modules_in_working_directory(shell: Workspace) -> None:
    plant_modules(shell.root, *STANDARD_MODULES, *EARLY_MODULES, *DEPENDENCIES)

    shell.sh(LAUNCHER, "--version")
    shell.sh(LAUNCHER, "run", "true")
    shell.sh(LAUNCHER, "monitor", "--once")
    shell.sh(LAUNCHER, "submit", "--cluster=local", "--", "bash", "-c", "true")
    try:
        shell.sh(LAUNCHER, "lighthouse", "up", "--detach", "--host=127.0.0.1")
    finally:
        shell.sh(LAUNCHER, "lighthouse", "down")

    assert imported_modules(shell.root) == []


@pytest.mark.parametrize("pythonpath", ["", ":/nonexistent"], ids=["no PYTHONPATH", "empty PYTHONPATH entry"])
def test_job_script_entry_point_ignores_modules_in_working_directory(shell: Workspace, pythonpath: str) -> None:
    plant_modules(shell.root, *STANDARD_MODULES, *DEPENDENCIES)

    output = shell.with_env({"PYTHONPATH": pythonpath}).sh(sys.executable, "-m", "launcher.task", "wrong", code=2)

    assert "invalid task mode" in output
    assert imported_modules(shell.root) == []


def test_cli_in_users_own_clone_imports_its_launcher_package_but_no_other_module(clone: Workspace) -> None:
    plant_modules(clone.root, *STANDARD_MODULES, *DEPENDENCIES)

    assert clone.sh(LAUNCHER, "--version").strip() == "of-the-clone"
    clone.sh(LAUNCHER, "submit", "--cluster=local", "--", "bash", "-c", "true")

    assert len((clone.root / "package-loads").read_text()) > 2
    assert imported_modules(clone.root) == []


def test_cli_does_not_import_launcher_from_another_users_clone(clone: Workspace) -> None:
    require(OTHER_USERS)
    os.chown(clone.root / "launcher", NOBODY, NOBODY)

    assert "another user's clone" in clone.sh(LAUNCHER, "--version")
    assert not (clone.root / "package-loads").exists()


def test_user_package_run_with_python_m_still_finds_local_modules_after_importing_launcher(shell: Workspace) -> None:
    (shell.root / "pipeline").mkdir()
    (shell.root / "pipeline/__init__.py").write_text("import launcher")
    (shell.root / "pipeline/__main__.py").write_text("import neighbor")
    (shell.root / "neighbor.py").write_text("print('found')")

    assert shell.sh(sys.executable, "-m", "pipeline") == "found\n"


@pytest.mark.parametrize(
    ("config", "flags", "is_importable"),
    [
        ('[model]\nname = "llama3"', ["--job.custom_config_module=launcher.config.extra_fields"], False),
        ('# custom_import = "mine"\ncustom_import = ""', [], False),
        ('[experimental]\ncustom_import = "mine"', [], True),
        ("job.custom_config_module = 'mine'", [], True),
        ("", ["--experimental.custom-import", "mine"], True),
        ("", ["--model.name=my.recipes:small"], True),
    ],
)
def test_working_directory_is_importable_only_if_config_or_flags_name_a_user_module(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, config: str, flags: list[str], is_importable: bool
) -> None:
    (tmp_path / "config.toml").write_text(config)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [*sys.path])

    allow_user_modules(["--job.config_file=config.toml", *flags])

    assert (str(tmp_path) in sys.path) is is_importable


@pytest.mark.release
@pytest.mark.timeout(600)
def test_trainer_imports_only_configured_module_from_working_directory(shell: Workspace, workspace: Workspace) -> None:
    shutil.copy(workspace.root / "tiny_llama.py", shell.root)
    config = str(workspace.root / "configs/debug-cpu.toml")
    plant_modules(shell.root, *STANDARD_MODULES, *EARLY_MODULES)
    flags = ("--training.steps=2", "--checkpoint.enable")

    shell.sh(LAUNCHER, "assets", "--debug", timeout=200)
    shell.sh(LAUNCHER, "submit", config, "--cluster=local", "--replicas=1", "--", *flags, timeout=200)
    shell.sh(LAUNCHER, "export", timeout=200)

    assert [*shell.root.rglob("*.safetensors")]
    assert imported_modules(shell.root) == []
