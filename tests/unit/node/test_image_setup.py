"""Tests of `launcher/node/image_setup.py`."""

from __future__ import annotations

import platform
import tomllib
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest
from packaging.requirements import Requirement

from launcher.common import torchft_builds
from launcher.node import image_setup


def test_image_setup_skips_torch_and_unneeded_packages_and_drops_exact_pins_of_installed_ones(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    installed = {"torch": "2.13", "pydantic": "2.0", "opentelemetry-sdk": "1.46"}
    monkeypatch.setattr(image_setup, "installed_version", lambda name: installed.get(name, ""))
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
def test_setup_and_task_exit_if_container_image_has_unsupported_torch_version(
    start: Callable[[], None], version: str, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(image_setup, "installed_version", lambda name: version)
    with pytest.raises(SystemExit, match="2"):
        start()
    assert f"torch {version}" in capsys.readouterr().err


@pytest.mark.parametrize("version", ["2.13.0a0+9186a08b2c.nv26.07", "2.16.1", ""])
def test_container_image_torch_check_accepts_supported_version_or_missing_torch(
    version: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(image_setup, "installed_version", lambda name: version)
    image_setup.check_torch()


def test_task_exits_with_setup_advice_if_container_image_has_git_build_of_torchtitan(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    installed = {"torch": "2.13.0", "torchtitan": "0.2.2+gitebfceebe"}
    monkeypatch.setattr(image_setup, "missing_packages", list)
    monkeypatch.setattr(image_setup, "installed_version", installed.get)
    with pytest.raises(SystemExit, match="2"):
        image_setup.exec_module("launcher.task", [])
    assert "torchtitan 0.2.2+gitebfceebe, but the kit needs 0.2.2; run `make setup`" in capsys.readouterr().err


def test_container_image_torch_and_torchtitan_version_limits_match_pyproject() -> None:
    project = tomllib.loads((Path(image_setup.__file__).parents[2] / "pyproject.toml").read_text())["project"]
    assert f"torchtitan=={image_setup.TORCHTITAN_VERSION}" in project["dependencies"]
    first, too_new = (".".join(map(str, version)) for version in image_setup.TORCH_VERSION_RANGE)
    assert f"torch>={first},<{too_new}" in project["dependencies"]


def test_image_setup_exits_on_aarch64_where_torchft_is_unavailable(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.setattr(platform, "machine", lambda: "aarch64")
    with pytest.raises(SystemExit, match="2"):
        image_setup.create_venv()
    assert "aarch64" in capsys.readouterr().err


def test_image_setup_exits_on_a_python_for_which_torchft_has_no_wheel(monkeypatch, capsys):
    monkeypatch.setattr(torchft_builds, "sys", SimpleNamespace(version_info=(3, 15, 1)))
    with pytest.raises(SystemExit, match="2"):
        image_setup.create_venv()
    assert "no wheel for Python 3.15; use an environment with Python 3.13" in capsys.readouterr().err


def test_every_package_required_in_container_image_is_in_requirements_txt() -> None:
    requirements = (Path(image_setup.__file__).parents[2] / "requirements.txt").read_text()
    patch = pytest.MonkeyPatch()
    patch.setattr(image_setup, "installed_version", lambda name: "")
    names = {Requirement(text).name for text in image_setup.requirements_to_install(requirements)}
    assert names == set(image_setup.REQUIRED_PACKAGES.values())
    patch.undo()
