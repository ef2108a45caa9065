"""Tests of `launcher/data/assets/debug.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.data.assets import debug


def test_corpus_skips_a_broken_link_in_the_standard_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "abc.py").write_text("import sys\n")
    (tmp_path / "sitecustomize.py").symlink_to(tmp_path / "missing")
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))

    assert debug.stdlib_documents() == ["import sys\n"]
