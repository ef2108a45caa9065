"""Tests of `launcher/node/image_setup.py`."""

from __future__ import annotations

import platform
import tomllib
from collections.abc import Callable
from pathlib import Path

import pytest

from launcher.node import image_setup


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
