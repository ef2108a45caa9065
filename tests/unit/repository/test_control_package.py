"""Tests of ``control/``, which packages the launcher with fewer dependencies for use with a separate trainer."""

import re
import sys
import tomllib

import pytest

from launcher import __version__
from launcher.cli.main import main
from tests.support.paths import REPOSITORY


def test_control_package_matches_full_package_metadata_and_adds_no_dependency_except_fsspec():
    full = tomllib.loads((REPOSITORY / "pyproject.toml").read_text())
    control = tomllib.loads((REPOSITORY / "control" / "pyproject.toml").read_text())
    assert control["project"]["dynamic"] == full["project"]["dynamic"] == ["version"]
    assert control["project"]["scripts"] == full["project"]["scripts"]
    for key in ("license", "authors", "readme"):
        assert control["project"][key] == full["project"][key]
    assert control["tool"]["setuptools"] == full["tool"]["setuptools"]
    # The full package gets fsspec through torch.
    assert set(control["project"]["dependencies"]) - set(full["project"]["dependencies"]) == {"fsspec>=2024.6"}


def test_version_option_prints_version_optionally_followed_by_commit_hash(
    capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
):
    monkeypatch.setattr(sys, "argv", ["launcher", "--version"])
    with pytest.raises(SystemExit) as exited:
        main()
    assert not exited.value.code
    assert re.fullmatch(rf"{re.escape(__version__)}( \([0-9a-f]{{8,}}\))?\n", capsys.readouterr().out)
