"""Tests of running ranks in Apptainer and pyxis images."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config.sbatch_inputs import to_task_env
from launcher.config.settings import Settings
from launcher.extras.own_command.processes import argv_and_env
from launcher.node import image
from tests.support.job_shell import bash

PYTORCH_IMAGE = "nvcr.io#nvidia/pytorch:26.07-py3"


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A clone that contains images, and whose assets folder is a symlink to another disk."""
    root = tmp_path / "clone"
    for folder in (root / "folder", root / "launcher", root / "outputs", tmp_path / "disk"):
        folder.mkdir(parents=True)

    for name in ("there.sif", "there.img", "there.sqsh"):
        (root / name).touch()
    (root / "outputs" / "assets").symlink_to(tmp_path / "disk")
    monkeypatch.chdir(root)
    return root


@pytest.mark.parametrize(
    ("name", "is_for_pyxis"),
    [
        ("", False),
        ("there.sif", False),
        ("there.img", False),
        ("folder", False),
        ("/nowhere/away.sif", False),
        ("there.sqsh", True),
        ("/nowhere/away.squashfs", True),
        (PYTORCH_IMAGE, True),
        ("docker://nvidia/cuda", True),
        ("ubuntu", True),
    ],
)
def test_job_scripts_and_launcher_agree_on_which_container_images_use_pyxis(
    clone: Path, name: str, is_for_pyxis: bool
) -> None:
    assert image.uses_pyxis(name) is is_for_pyxis
    assert bash("tft_has_pyxis_image", clone, TFT_CONTAINER=name).returncode == (0 if is_for_pyxis else 1)


def test_pyxis_flags_contain_absolute_image_path_mounts_workdir_and_variable_names(clone: Path) -> None:
    env = {"PYXIS_CONTAINER_MOUNTS": "/data:/data:ro", "PYXIS_CONTAINER_ENV": "MINE"}
    assert image.pyxis_flags(Settings(container="there.sqsh"), env, ["TFT_RUN", "JOB_ID"]) == [
        f"--container-image={clone}/there.sqsh",
        f"--container-mounts={clone}:{clone},{clone.parent}/disk:{clone.parent}/disk,/data:/data:ro",
        f"--container-workdir={clone}",
        "--no-container-remap-root",
        "--container-env=JOB_ID,TFT_RUN,MINE",
    ]

    flags = image.pyxis_flags(Settings(container=PYTORCH_IMAGE), {})
    assert flags[0] == f"--container-image={PYTORCH_IMAGE}"
    assert "--container-env" not in str(flags)


@pytest.mark.parametrize(
    ("user_flags", "mounts"),
    [
        (["--container-mounts=/data:/data", "-N", "2"], "/data:/data"),
        (["-N", "2", "--container-mounts", "/home:/home:ro"], "/home:/home:ro"),
        (["-N", "2"], "/of:/shell"),
    ],
)
def test_container_mounts_merge_user_and_launcher_mounts(clone: Path, user_flags: list[str], mounts: str) -> None:
    """If the flag is repeated, srun uses only the last one."""
    command = ["srun", f"--container-image={PYTORCH_IMAGE}", *user_flags, "python", "train.py"]
    argv = argv_and_env.with_container_mounts(Settings(), command, {"PYXIS_CONTAINER_MOUNTS": "/of:/shell"})
    (flag,) = (word for word in argv if word.startswith("--container-mounts"))
    package_dir = Path(image.__file__).parents[1]
    assert flag.startswith(f"--container-mounts={mounts},{clone}:{clone},")
    assert flag.endswith(f",{package_dir}:{package_dir}"), "the package is mounted last, where it hides no other mount"
    assert [word for word in argv if word != flag] == ["srun", command[1], "-N", "2", "python", "train.py"]


def test_container_python_comes_from_dot_env_image_venv_if_present_and_is_otherwise_python3(clone: Path) -> None:
    settings = Settings(container=PYTORCH_IMAGE, environment=Path(".env"))
    assert image.python_executable(settings) == "python3"
    image_python = clone / ".env-image" / "bin" / "python"
    image_python.parent.mkdir(parents=True)
    image_python.symlink_to("/only/in/the/image")
    assert image.python_executable(settings) == str(image_python)


def test_image_setup_command_runs_make_setup_on_one_node_with_configured_partition_and_gpus(clone: Path) -> None:
    settings = Settings(container=PYTORCH_IMAGE, partition="h100", replicas=4, environment=Path("/shared/torchft"))
    argv = shlex.split(image.setup_command(settings))
    assert argv[:4] == ["srun", "--nodes=1", "--gpus-per-node=8", "--partition=h100"]
    assert argv[-3:] == ["make", "setup", "TFT_ENV=/shared/torchft"]
    assert image.setup_command(Settings(container=PYTORCH_IMAGE)).endswith(" make setup")


def test_pyxis_check_rejects_missing_image_comma_in_clone_path_and_missing_clone(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pytest.raises(UsageError, match=r"image away\.sqsh does not exist"):
        image.check_pyxis_settings(Settings(container="away.sqsh"))
    image.check_pyxis_settings(Settings(container="there.sqsh"))

    (clone / "a,b" / "launcher").mkdir(parents=True)
    monkeypatch.chdir(clone / "a,b")
    with pytest.raises(UsageError, match="without commas or colons"):
        image.check_pyxis_settings(Settings(container=PYTORCH_IMAGE))

    monkeypatch.chdir("/")
    with pytest.raises(UsageError, match="requires a clone of the repository"):
        image.check_pyxis_settings(Settings(container=PYTORCH_IMAGE))


def test_profile_variables_are_added_to_pyxis_container_env_to_override_image() -> None:
    settings = Settings(container=PYTORCH_IMAGE, variables={"NCCL_DEBUG": "INFO"})
    assert to_task_env(settings, {"PYXIS_CONTAINER_ENV": "MINE"})["PYXIS_CONTAINER_ENV"] == "NCCL_DEBUG,MINE"
