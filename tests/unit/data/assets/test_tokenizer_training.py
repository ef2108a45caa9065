"""Tokenizers that are made from a text."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from launcher.data.assets import tokenizer_training
from launcher.data.assets.documents import DEFAULT_READ_OPTIONS
from launcher.data.assets.token_writer import DocumentEncoder
from launcher.data.assets.tokenizer_training import ensure_tokenizer, train_on_files, train_tokenizer
from launcher.data.tokens import is_same_tokenizer


def test_a_tokenizer_that_is_smaller_than_wanted_is_not_kept_in_silence(tmp_path: Path) -> None:
    place = tmp_path / "tokenizer"
    count = train_tokenizer(["a part of the text"], 32_000, place)
    (place / "made-here.json").write_text(json.dumps({"size": 32_000}))

    said: list[str] = []
    assert ensure_tokenizer(tmp_path, [tmp_path / "all.txt"], 32_000, DEFAULT_READ_OPTIONS, said.append) == place
    assert f"has {count} tokens instead of 32,000" in said[0]
    assert "another --name to train a new one" in said[0]


def test_a_prompt_begins_as_the_texts_of_the_training(tmp_path: Path) -> None:
    train_tokenizer(["a part of the text"], 300, tmp_path)
    whole = Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode("a text")
    assert whole.tokens[:2] == ["<|begin|>", "a"]
    assert whole.tokens.count("<|begin|>") == 1
    assert DocumentEncoder(tmp_path).bos_ids == whole.ids[:1]

    earlier = json.loads((tmp_path / "tokenizer.json").read_text()) | {"post_processor": None}
    (tmp_path / "earlier.json").write_text(json.dumps(earlier))
    assert is_same_tokenizer(tmp_path / "tokenizer.json", tmp_path / "earlier.json"), "so data of earlier versions fits"


def test_text_without_spaces_does_not_fill_the_memory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    learnt: list[str] = []

    def note(texts: Iterable[str], size: int, place: Path) -> int:
        learnt[:] = texts
        return size

    monkeypatch.setattr(tokenizer_training, "MAX_UNIQUE_WORD_BYTES", 30_000)
    monkeypatch.setattr(tokenizer_training, "train_tokenizer", note)
    english = "The river runs past the mill. " * 20_000
    chinese = "".join(chr(0x4E00 + number**2 % 20_011) for number in range(100_000))
    files = [tmp_path / "en.txt", tmp_path / "zh.txt"]
    for file, text in zip(files, (english, chinese), strict=True):
        file.write_text(text)

    train_on_files(files[:1], 300, DEFAULT_READ_OPTIONS, tmp_path)
    assert "".join(learnt) == english
    train_on_files(files, 300, DEFAULT_READ_OPTIONS, tmp_path)
    count = len("".join(learnt)) // 2
    assert "".join(learnt) == english[:count] + chinese[:count], "as much of each"
    assert 5_000 < count < 10_000, "a character has 3 bytes"
