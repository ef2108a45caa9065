"""Datasets whose documents an attention mask would join or split get a warning."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.data.document_masks import document_mask_warnings
from tests.support.data_files import write_tokens


@pytest.mark.parametrize(
    ("document", "problems"),
    [([0, 5, 1], []), ([1, 5, 1], []), ([0, 5, 2], ["end with another token"]), ([0, 1, 5, 1], ["also contain it"])],
)
def test_other_or_inner_end_token_is_reported(tmp_path: Path, document: list[int], problems: list[str]) -> None:
    write_tokens(tmp_path / "a" / "x", [0, 7, 1])
    (tmp_path / "a" / "x.source").write_text('{"how": {"begin": [0], "end": [1]}}')
    write_tokens(tmp_path / "b" / "x", [0, 8, 1], document)
    training = SimpleNamespace(dataset=f"{tmp_path}/a=1,{tmp_path}/b=9", dataset_path=None)
    config: Any = SimpleNamespace(training=training, validation=SimpleNamespace(enable=False))

    for warning, problem in zip(document_mask_warnings(config), problems, strict=True):
        assert f"1 of 2 sampled documents in {tmp_path}/b {problem}" in warning
