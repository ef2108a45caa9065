"""Tests of finding the project's files in the working directory or in the installed package."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from launcher.common import project_paths
from launcher.common.errors import UsageError
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.config.sbatch_inputs import to_task_env
from launcher.config.setting_layers import resolve_settings
from launcher.config.settings import Settings
from tests.support.paths import REPOSITORY

pytestmark = pytest.mark.usefixtures("project")


def write(path: str, text: str = "") -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def explain(settings: Settings, name: str) -> tuple[str, str]:
    """Return the value and source that `submit --explain` shows for a setting."""
    return next((value, source) for key, value, source in settings.explain() if key == name)


def test_file_in_working_directory_overrides_packaged_file() -> None:
    config, script = "configs/debug-cpu.toml", "examples/same_weights.py"
    options = {"config": config, "script": script}

    for folder in (f"{project_paths.PACKAGED_DIR}/", ""):
        settings = resolve_settings(options, {}, "h100")
        assert explain(settings, "config") == (f"{folder}{config}", "command line")
        assert explain(settings, "script") == (f"{folder}{script}", "command line")
        assert explain(settings, "partition") == ("h100" if folder else "mine", f"{folder}configs/clusters/h100.yaml")

        write(config)
        write(script)
        write("configs/clusters/h100.yaml", "partition: mine\n")


def test_default_config_file_does_not_count_as_explicitly_set() -> None:
    """A resumed run inherits the previous run's config unless the user specifies another one."""
    settings = resolve_settings({}, {})
    assert settings.config == project_paths.PACKAGED_DIR / "configs/llama3.1-8b.toml"
    assert "config" not in settings.model_fields_set


def test_tasks_use_submitters_python_unless_environment_or_container_is_set_or_dot_env_venv_exists() -> None:
    settings = resolve_settings({}, {})
    assert explain(settings, "environment") == (sys.prefix, "this command")
    assert to_task_env(settings, {})["TFT_ENV"] == sys.prefix
    assert resolve_settings({"environment": "other"}, {}).environment == Path("other")
    assert resolve_settings({"container": "x.sif"}, {}).environment == Path(".env")

    write(".env", "SECRET=1\n")
    assert resolve_settings({}, {}).environment == Path(sys.prefix), "a .env file is not a virtual environment"
    Path(".env").unlink()
    write(".env/bin/activate")
    assert resolve_settings({}, {}).environment == Path(".env")


def test_tft_kit_variable_is_package_directory_unless_working_directory_has_its_own_common_script() -> None:
    assert to_task_env(resolve_settings({}, {}), {})["TFT_KIT"] == str(project_paths.PACKAGED_DIR)
    write(project_paths.COMMON_SCRIPT)
    assert "TFT_KIT" not in to_task_env(resolve_settings({}, {}), {})
    assert to_task_env(resolve_settings({}, {}), {"TFT_KIT": "of another job"})["TFT_KIT"] == ""


def test_init_command_copies_missing_packaged_files_and_keeps_existing_ones() -> None:
    write("configs/llama3.1-8b.toml", "mine")
    written = list(project_paths.copy_packaged_files(project_paths.DEFAULT_INIT_FILES))
    assert {TORCHTITAN_JOB, project_paths.COMMON_SCRIPT, "configs/clusters/h100.yaml"} <= set(written)
    assert Path("configs/llama3.1-8b.toml").read_text() == "mine"
    assert Path(project_paths.COMMON_SCRIPT).read_bytes() == (REPOSITORY / project_paths.COMMON_SCRIPT).read_bytes()
    assert not list(project_paths.copy_packaged_files(project_paths.DEFAULT_INIT_FILES))


def test_init_command_rejects_unknown_packaged_file_and_lists_available_ones() -> None:
    with pytest.raises(UsageError, match=r"nothing.* configs, docs, examples, "):
        list(project_paths.copy_packaged_files(["nothing"]))


def test_shadowing_module_detects_user_module_named_launcher() -> None:
    assert project_paths.shadowing_module() == ""
    write("launcher/notes.txt")
    assert project_paths.shadowing_module() == "", "a directory without Python files shadows nothing"
    write("launcher.py")
    assert project_paths.shadowing_module().endswith("/launcher.py")
    write("launcher/__init__.py")
    assert project_paths.shadowing_module().endswith("/launcher")
    write("launcher/task.py")
    assert project_paths.shadowing_module() == "", "a clone of this repository does not count as shadowing"


@pytest.mark.parametrize("folder", [REPOSITORY, Path("/")], ids=["clone", "elsewhere"])
def test_console_script_and_python_m_print_same_command_name_in_errors(folder: Path) -> None:
    code = "import sys; sys.argv[0] = '/bin/launcher'; from launcher.__main__ import program; program()"
    for args in ["-c", code], ["-m", "launcher"]:
        result = subprocess.run(
            [sys.executable, *args, "submit", "--training.steps=5", "--", "torchrun"],
            cwd=folder,
            env={"PYTHONPATH": str(REPOSITORY)},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert "is a torchtitan flag; use `launcher submit" in result.stderr
        assert result.returncode == 2
