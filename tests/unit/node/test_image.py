"""Images for Apptainer and for pyxis: which is which, srun's flags, and what an image lacks."""

from __future__ import annotations

import platform
import shlex
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.node import image, image_setup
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


def test_an_image_keeps_what_it_has(monkeypatch: pytest.MonkeyPatch) -> None:
    has = {"torch": "2.13", "pydantic": "2.0", "opentelemetry-sdk": "1.46"}
    monkeypatch.setattr(image_setup, "installed_version", lambda name: has.get(name, ""))
    lines = "torch==2.13.0\ntorchft-nightly==1\npydantic==2.14\ngrain==3\nopentelemetry-sdk<1.46\nmatplotlib==3\n"
    assert image_setup.requirements_to_install(lines) == [
        "torchft-nightly===1",
        "pydantic",
        "grain==3",
        "opentelemetry-sdk<1.46",
    ]


@pytest.mark.parametrize(
    "start", [image_setup.create_venv, lambda: image_setup.exec_module("launcher.task", [])], ids=["setup", "run"]
)
@pytest.mark.parametrize("version", ["2.9.0a0+145a3a7bda.nv25.10", "2.17.0"])
def test_an_image_with_another_torch_is_refused(
    start: Callable[[], None], version: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(image_setup, "installed_version", lambda name: version)
    with pytest.raises(SystemExit, match="2"):
        start()
    assert f"torch {version}" in capsys.readouterr().err


@pytest.mark.parametrize("version", ["2.13.0a0+9186a08b2c.nv26.07", "2.16.1", ""])
def test_an_image_with_a_torch_that_works_is_taken(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(image_setup, "installed_version", lambda name: version)
    image_setup.check_torch()


def test_an_image_with_a_later_state_of_torchtitan_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    has = {"torch": "2.13.0", "torchtitan": "0.2.2+gitebfceebe"}
    monkeypatch.setattr(image_setup, "missing_packages", list)
    monkeypatch.setattr(image_setup, "installed_version", has.get)
    with pytest.raises(SystemExit, match="2"):
        image_setup.exec_module("launcher.task", [])
    assert "torchtitan 0.2.2+gitebfceebe, but the launcher needs 0.2.2; run `make setup`" in capsys.readouterr().err


def test_images_and_environments_take_the_same_torch_and_torchtitan() -> None:
    project = tomllib.loads((Path(image_setup.__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert f"torchtitan=={image_setup.TORCHTITAN_VERSION}" in project["dependencies"]
    first, too_new = (".".join(map(str, version)) for version in image_setup.TORCH_VERSION_RANGE)
    assert f"torch>={first},<{too_new}" in project["dependencies"]


def test_a_node_for_which_there_is_no_torchft_is_refused(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    with pytest.raises(SystemExit, match="2"):
        image_setup.create_venv()
    assert "aarch64" in capsys.readouterr().err


def test_each_package_that_ranks_need_has_a_line_in_the_requirements() -> None:
    requirements = (Path(image_setup.__file__).parents[2] / "requirements.txt").read_text()
    monkey = pytest.MonkeyPatch()
    monkey.setattr(image_setup, "installed_version", lambda name: "")
    assert len(image_setup.requirements_to_install(requirements)) == len(image_setup.REQUIRED_PACKAGES)
    monkey.undo()
