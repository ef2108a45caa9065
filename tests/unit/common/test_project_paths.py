"""Files of the kit, in the current folder and in the package."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from launcher.common import project_paths
from launcher.common.errors import UsageError
from launcher.common.project_paths import TORCHTITAN_JOB
from launcher.settings import Settings, resolve_settings
from tests.support.clone import project
from tests.support.paths import REPOSITORY

__all__ = ["project"]


def write(path: str, text: str = "") -> None:
    Path(path).parent.mkdir(parents=True, exist_ok=True)
    Path(path).write_text(text)


def told(settings: Settings, name: str) -> tuple[str, str]:
    """What `submit --explain` says of a setting."""
    return next((value, place) for key, value, place in settings.explain() if key == name)


def test_a_file_of_this_folder_wins_over_the_one_of_the_package() -> None:
    config, script = "configs/debug-cpu.toml", "examples/same_weights.py"
    said = {"config": config, "script": script}

    for folder in (f"{project_paths.PACKAGED_DIR}/", ""):
        found = resolve_settings(said, {}, "h100")
        assert told(found, "config") == (f"{folder}{config}", "command line")
        assert told(found, "script") == (f"{folder}{script}", "command line")
        assert told(found, "partition") == ("h100" if folder else "mine", f"{folder}configs/clusters/h100.yaml")

        write(config)
        write(script)
        write("configs/clusters/h100.yaml", "partition: mine\n")


def test_the_usual_configuration_does_not_count_as_chosen() -> None:
    """A run that goes on takes the configuration of the old one, unless another one is chosen."""
    found = resolve_settings({}, {})
    assert found.config == project_paths.PACKAGED_DIR / "configs/llama3.1-8b.toml"
    assert "config" not in found.model_fields_set


def test_tasks_use_the_environment_of_the_submission_unless_the_folder_has_one() -> None:
    found = resolve_settings({}, {})
    assert told(found, "environment") == (sys.prefix, "this command")
    assert found.task_env({})["TFT_ENV"] == sys.prefix
    assert resolve_settings({"environment": "other"}, {}).environment == Path("other")
    assert resolve_settings({"container": "x.sif"}, {}).environment == Path(".env")

    write(".env", "SECRET=1\n")
    assert resolve_settings({}, {}).environment == Path(sys.prefix), "many projects have a file of that name"
    Path(".env").unlink()
    write(".env/bin/activate")
    assert resolve_settings({}, {}).environment == Path(".env")


def test_job_scripts_find_their_functions() -> None:
    assert resolve_settings({}, {}).task_env({})["TFT_KIT"] == str(project_paths.PACKAGED_DIR)
    write(project_paths.COMMON_SCRIPT)
    assert "TFT_KIT" not in resolve_settings({}, {}).task_env({})
    assert resolve_settings({}, {}).task_env({"TFT_KIT": "of another job"})["TFT_KIT"] == ""


def test_init_writes_what_is_not_there() -> None:
    write("configs/llama3.1-8b.toml", "mine")
    written = list(project_paths.copy_packaged_files(project_paths.DEFAULT_INIT_FILES))
    assert {TORCHTITAN_JOB, project_paths.COMMON_SCRIPT, "configs/clusters/h100.yaml"} <= set(written)
    assert Path("configs/llama3.1-8b.toml").read_text() == "mine"
    assert Path(project_paths.COMMON_SCRIPT).read_bytes() == (REPOSITORY / project_paths.COMMON_SCRIPT).read_bytes()
    assert not list(project_paths.copy_packaged_files(project_paths.DEFAULT_INIT_FILES))


def test_init_names_what_there_is() -> None:
    with pytest.raises(UsageError, match=r"nothing.* configs, docs, examples, "):
        list(project_paths.copy_packaged_files(["nothing"]))


def test_a_module_that_python_would_take_for_the_launcher_is_found() -> None:
    assert project_paths.shadowing_module() == ""
    write("launcher/notes.txt")
    assert project_paths.shadowing_module() == "", "no module"
    write("launcher.py")
    assert project_paths.shadowing_module().endswith("/launcher.py")
    write("launcher/__init__.py")
    assert project_paths.shadowing_module().endswith("/launcher")
    write("launcher/task.py")
    assert project_paths.shadowing_module() == "", "a clone"


@pytest.mark.parametrize("folder", [REPOSITORY, Path("/")], ids=["clone", "elsewhere"])
def test_the_program_and_the_module_are_the_same_and_messages_name_the_program(folder: Path) -> None:
    code = "import sys; sys.argv[0] = '/bin/launcher'; from launcher.__main__ import program; program()"
    for words in ["-c", code], ["-m", "launcher"]:
        done = subprocess.run(
            [sys.executable, *words, "submit", "--training.steps=5"],
            cwd=folder,
            env={"PYTHONPATH": str(REPOSITORY)},
            capture_output=True,
            text=True,
            timeout=60,
            check=False,
        )
        assert "is a torchtitan flag; use `launcher submit" in done.stderr
        assert done.returncode == 2
