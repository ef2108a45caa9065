"""Tests of training a tokenizer on the user's text."""

from __future__ import annotations

import json
from collections.abc import Iterable
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from launcher.assets import tokenizer_training
from launcher.assets.formats.documents import DEFAULT_READ_OPTIONS
from launcher.assets.sources import SourceRecord
from launcher.assets.token_writer import DocumentEncoder
from launcher.assets.tokenizer_training import ensure_tokenizer, train_on_files, train_tokenizer
from launcher.data.tokens import is_same_tokenizer


def test_ensure_tokenizer_reuses_tokenizer_with_fewer_tokens_than_requested_and_warns(tmp_path: Path) -> None:
    tokenizer_dir = tmp_path / "tokenizer"
    count = train_tokenizer(["a part of the text"], 32_000, tokenizer_dir)
    (tokenizer_dir / "made-here.json").write_text(json.dumps({"size": 32_000}))

    messages: list[str] = []
    assert (
        ensure_tokenizer(tmp_path, [SourceRecord("all.txt")], 32_000, DEFAULT_READ_OPTIONS, messages.append)
        == tokenizer_dir
    )
    assert f"has {count} tokens instead of 32,000" in messages[0]
    assert "another --name to train a new one" in messages[0]


def test_trained_tokenizer_adds_same_bos_token_to_prompts_as_to_documents(tmp_path: Path) -> None:
    train_tokenizer(["a part of the text"], 300, tmp_path)
    encoding = Tokenizer.from_file(str(tmp_path / "tokenizer.json")).encode("a text")
    assert encoding.tokens[:2] == ["<|begin|>", "a"]
    assert encoding.tokens.count("<|begin|>") == 1
    assert DocumentEncoder(tmp_path).bos_ids == encoding.ids[:1]

    earlier = json.loads((tmp_path / "tokenizer.json").read_text()) | {"post_processor": None}
    (tmp_path / "earlier.json").write_text(json.dumps(earlier))
    assert is_same_tokenizer(tmp_path / "tokenizer.json", tmp_path / "earlier.json"), (
        "data tokenized by earlier versions must stay compatible"
    )


@pytest.mark.release
def test_tokenizer_training_limits_sample_only_for_many_unique_words_and_draws_equally_from_each_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    training_texts: list[str] = []

    def record_texts(texts: Iterable[str], size: int, tokenizer_dir: Path) -> int:
        training_texts[:] = texts
        return size

    monkeypatch.setattr(tokenizer_training, "MAX_UNIQUE_WORD_BYTES", 30_000)
    monkeypatch.setattr(tokenizer_training, "train_tokenizer", record_texts)
    english = "The river runs past the mill. " * 20_000
    chinese = "".join(chr(0x4E00 + number**2 % 20_011) for number in range(100_000))
    files = [SourceRecord(str(tmp_path / name)) for name in ("en.txt", "zh.txt")]
    for file, text in zip(files, (english, chinese), strict=True):
        Path(file.file).write_text(text)

    train_on_files(files[:1], 300, DEFAULT_READ_OPTIONS, tmp_path)
    assert "".join(training_texts) == english
    train_on_files(files, 300, DEFAULT_READ_OPTIONS, tmp_path)
    count = len("".join(training_texts)) // 2
    assert "".join(training_texts) == english[:count] + chinese[:count], "each file must contribute the same amount"
    assert 5_000 < count < 10_000, "each Chinese character takes 3 bytes"
