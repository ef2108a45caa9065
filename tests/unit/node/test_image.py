"""Images for Apptainer and for pyxis: which is which, srun's flags, and what an image lacks."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.node import image
from launcher.own_command import argv_and_env
from launcher.settings import Settings
from tests.support.job_shell import bash

PYTORCH = "nvcr.io#nvidia/pytorch:26.07-py3"


@pytest.fixture(autouse=True)
def clone(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A clone with images, whose folder for texts is a link to another disk."""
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
        (PYTORCH, True),
        ("docker://nvidia/cuda", True),
        ("ubuntu", True),
    ],
)
def test_the_job_scripts_and_the_launcher_agree_who_runs_an_image(clone: Path, name: str, is_for_pyxis: bool) -> None:
    assert image.uses_pyxis(name) is is_for_pyxis
    assert bash("tft_has_pyxis_image", clone, TFT_CONTAINER=name).returncode == (0 if is_for_pyxis else 1)


def test_srun_gets_whole_paths_all_folders_and_what_wins(clone: Path) -> None:
    env = {"PYXIS_CONTAINER_MOUNTS": "/data:/data:ro", "PYXIS_CONTAINER_ENV": "MINE"}
    assert image.pyxis_flags(Settings(container="there.sqsh"), env, ["TFT_RUN", "JOB_ID"]) == [
        f"--container-image={clone}/there.sqsh",
        f"--container-mounts={clone}:{clone},{clone.parent}/disk:{clone.parent}/disk,/data:/data:ro",
        f"--container-workdir={clone}",
        "--no-container-remap-root",
        "--container-env=JOB_ID,TFT_RUN,MINE",
    ]

    flags = image.pyxis_flags(Settings(container=PYTORCH), {})
    assert flags[0] == f"--container-image={PYTORCH}"
    assert "--container-env" not in str(flags)


@pytest.mark.parametrize(
    ("typed", "mounts"),
    [
        (["--container-mounts=/data:/data", "-N", "2"], "/data:/data"),
        (["-N", "2", "--container-mounts", "/home:/home:ro"], "/home:/home:ro"),
        (["-N", "2"], "/of:/shell"),
    ],
)
def test_an_image_shows_what_somebody_has_typed_and_the_kit(clone: Path, typed: list[str], mounts: str) -> None:
    """srun hands only the last one of several flags to the nodes."""
    command = ["srun", f"--container-image={PYTORCH}", *typed, "python", "train.py"]
    found = argv_and_env.with_container_mounts(Settings(), command, {"PYXIS_CONTAINER_MOUNTS": "/of:/shell"})
    (flag,) = (word for word in found if word.startswith("--container-mounts"))
    kit = Path(image.__file__).parents[1]
    assert flag.startswith(f"--container-mounts={mounts},{clone}:{clone},")
    assert flag.endswith(f",{kit}:{kit}"), "the last one hides no other"
    assert [word for word in found if word != flag] == ["srun", command[1], "-N", "2", "python", "train.py"]


def test_the_environment_beside_that_of_the_node_is_used(clone: Path) -> None:
    site = Settings(container=PYTORCH, environment=Path(".env"))
    assert image.python_executable(site) == "python3"
    own = clone / ".env-image" / "bin" / "python"
    own.parent.mkdir(parents=True)
    own.symlink_to("/only/in/the/image")
    assert image.python_executable(site) == str(own)


def test_the_command_that_installs_in_an_image_asks_for_what_the_run_asks_for(clone: Path) -> None:
    site = Settings(container=PYTORCH, partition="h100", replicas=4, environment=Path("/shared/torchft"))
    words = shlex.split(image.setup_command(site))
    assert words[:4] == ["srun", "--nodes=1", "--gpus-per-node=8", "--partition=h100"]
    assert words[-3:] == ["make", "setup", "TFT_ENV=/shared/torchft"]
    assert image.setup_command(Settings(container=PYTORCH)).endswith(" make setup")


def test_what_pyxis_would_refuse_is_refused_first(clone: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(UsageError, match=r"image away\.sqsh does not exist"):
        image.check_pyxis_settings(Settings(container="away.sqsh"))
    image.check_pyxis_settings(Settings(container="there.sqsh"))

    (clone / "a,b" / "launcher").mkdir(parents=True)
    monkeypatch.chdir(clone / "a,b")
    with pytest.raises(UsageError, match="without commas or colons"):
        image.check_pyxis_settings(Settings(container=PYTORCH))

    monkeypatch.chdir("/")
    with pytest.raises(UsageError, match="requires a clone of the repository"):
        image.check_pyxis_settings(Settings(container=PYTORCH))


def test_variables_of_a_profile_win_over_those_of_an_image() -> None:
    site = Settings(container=PYTORCH, variables={"NCCL_DEBUG": "INFO"})
    assert site.task_env({"PYXIS_CONTAINER_ENV": "MINE"})["PYXIS_CONTAINER_ENV"] == "NCCL_DEBUG,MINE"
