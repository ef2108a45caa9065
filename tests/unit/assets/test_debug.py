"""Tests of `launcher/assets/debug.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.assets import debug
from launcher.assets.token_writer import DocumentEncoder
from launcher.common.errors import UsageError
from launcher.data.document_index import load_indexes
from launcher.data.overlap import find_validation_leakage


def test_corpus_skips_a_broken_link_in_the_standard_library(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "abc.py").write_text("import sys\n")
    (tmp_path / "sitecustomize.py").symlink_to(tmp_path / "missing")
    monkeypatch.setattr("sysconfig.get_path", lambda _: str(tmp_path))

    assert debug.stdlib_documents() == ["import sys\n"]


def test_validation_set_does_not_overlap_the_training_set(tmp_path: Path) -> None:
    training = debug.build_debug_corpus(tmp_path)
    overlap = find_validation_leakage(load_indexes(f"{training}_validation"), load_indexes(str(training)))
    assert overlap.num_checked > 20
    assert not overlap.is_significant


def test_missing_default_tokenizer_names_a_downloaded_one_first(tmp_path: Path) -> None:
    (tmp_path / "SmolLM2").mkdir()
    (tmp_path / "SmolLM2/tokenizer.json").touch()
    with pytest.raises(UsageError, match=f"does not exist: add `--tokenizer {tmp_path}/SmolLM2`"):
        DocumentEncoder(tmp_path / "Llama-3.1-8B")
