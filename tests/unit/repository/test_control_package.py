"""The folder ``control``: the same package with fewer requirements, for those whose trainer is in another
environment."""

import re
import sys
import tomllib

import pytest

from launcher import __version__
from launcher.cli import main
from tests.support.paths import REPOSITORY


def test_the_small_package_is_a_part_of_the_whole_one():
    whole = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    small = tomllib.loads((REPOSITORY / "control" / "pyproject.toml").read_text())
    assert small["project"]["dynamic"] == whole["project"]["dynamic"] == ["version"]
    assert small["project"]["scripts"] == whole["project"]["scripts"]
    for key in ("license", "authors", "readme"):
        assert small["project"][key] == whole["project"][key]
    assert small["tool"]["setuptools"] == whole["tool"]["setuptools"]
    # These come with torch.
    assert set(small["project"]["dependencies"]) - set(whole["project"]["dependencies"]) == {"fsspec>=2024.6"}


def test_the_version_has_the_commit_of_a_clone(capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(sys, "argv", ["launcher", "--version"])
    with pytest.raises(SystemExit) as ended:
        main()
    assert not ended.value.code
    assert re.fullmatch(rf"{re.escape(__version__)}( \([0-9a-f]{{8,}}\))?\n", capsys.readouterr().out)
