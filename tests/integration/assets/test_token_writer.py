"""Tests of encoding documents with common kinds of tokenizers."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

from launcher.assets import token_writer
from launcher.assets.formats import documents
from launcher.assets.formats.documents import split_chunks
from launcher.assets.token_writer import DocumentEncoder
from launcher.common.errors import KitError, UsageError
from launcher.data.document_index import load_indexes
from launcher.data.tokens import find_tokenizer, is_same_tokenizer, token_files

TEXT = "Some words of a text, and more of them: don't stop. 1,000 times </s> is enough!\n" * 30


def save_tokenizer(folder: Path, tokenizer: Tokenizer, **config: Any) -> Path:
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


def train_tokenizer(kind: str) -> Tokenizer:
    """Train a small tokenizer that is built like the well-known one named by ``kind``."""
    specials: Any = ["<unk>", "<s>", "</s>"]
    if kind == "unigram":
        tokenizer = Tokenizer(models.Unigram())
        tokenizer.pre_tokenizer = pre_tokenizers.Metaspace()
        trainer: Any = trainers.UnigramTrainer(
            vocab_size=150, special_tokens=specials, unk_token="<unk>", show_progress=False
        )
    else:
        tokenizer = Tokenizer(models.BPE(unk_token="<unk>"))
        if kind == "llama 2":
            tokenizer.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
            tokenizer.pre_tokenizer = pre_tokenizers.Split("▁", "merged_with_next")
        else:
            tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=kind == "roberta")
        trainer = trainers.BpeTrainer(vocab_size=400, special_tokens=specials, show_progress=False)

    tokenizer.train_from_iterator([TEXT], trainer)
    if kind == "llama 2":
        tokenizer.pre_tokenizer = None  # The merges still stay within words.
    return tokenizer


def encode(encoder: DocumentEncoder, text: str) -> list[int]:
    return [token for chunk_ids, _ in encoder.encode(split_chunks([text])) for token in chunk_ids]


def test_find_tokenizer_falls_back_to_torchtitan_assets_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    launcher_dir, torchtitan_dir = Path("outputs/assets/Llama-3.1-8B"), Path("assets/hf/Llama-3.1-8B")
    assert find_tokenizer(launcher_dir) == launcher_dir
    for folder in torchtitan_dir, launcher_dir:
        folder.mkdir(parents=True)
        save_tokenizer(folder, train_tokenizer("gpt 2"))
        assert find_tokenizer(launcher_dir) == folder


@pytest.mark.parametrize("kind", ["gpt 2", "roberta", "llama 2", "unigram"])
def test_document_encoder_gives_same_tokens_for_chunked_and_unchunked_text(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    tokenizer = train_tokenizer(kind)
    encoder = DocumentEncoder(save_tokenizer(tmp_path, tokenizer, eos_token="</s>"), parse_special_tokens=True)
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 100)
    tokens = encode(encoder, TEXT)
    assert tokens == [*tokenizer.encode(TEXT).ids, 2]


@pytest.mark.parametrize("kind", ["gpt 2", "llama 2", "unigram"])
def test_special_tokens_in_document_are_encoded_as_text(tmp_path: Path, kind: str) -> None:
    encoder = DocumentEncoder(save_tokenizer(tmp_path, train_tokenizer(kind), eos_token="</s>"))
    tokens = encode(encoder, TEXT)
    assert tokens.count(2) == 1
    assert tokens[-1] == 2


def test_document_encoder_takes_bos_and_eos_from_end_token_option_config_files_or_common_names(tmp_path: Path) -> None:
    tokenizer = train_tokenizer("gpt 2")

    def boundary_ids(end: str | None = None) -> list[int]:
        return encode(DocumentEncoder(tmp_path, end_token=end), "")

    save_tokenizer(tmp_path, tokenizer, bos_token="<s>", eos_token={"content": "</s>"})
    assert boundary_ids() == [1, 2]
    assert boundary_ids("<unk>") == [1, 0]

    save_tokenizer(tmp_path, tokenizer)
    assert encode(DocumentEncoder(tmp_path), "") == [2], "the EOS token should be found by its common name"

    save_tokenizer(tmp_path, tokenizer, bos_token="<start>", eos_token="<stop>")
    assert boundary_ids() == [2], "tokens that are missing from the vocabulary should be ignored"
    save_tokenizer(tmp_path, tokenizer)

    (tmp_path / "special_tokens_map.json").write_text('\ufeff{"eos_token": "<unk>"}')
    assert boundary_ids() == [0]

    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    save_tokenizer(tmp_path, tokenizer, bos_token="<s>", eos_token="</s>")
    assert boundary_ids() == [1, 2], "a BOS token that the tokenizer adds itself, as in Llama 3.1, should appear once"

    with pytest.raises(UsageError, match="--end-token '<x>' is not in the tokenizer's vocabulary"):
        boundary_ids("<x>")


@pytest.mark.parametrize("adds", ["nothing", "the begin", "the end"])
def test_shared_bos_and_eos_token_appears_once_between_documents(tmp_path: Path, adds: str) -> None:
    """SmolLM2 was trained this way."""
    tokenizer = train_tokenizer("gpt 2")
    if adds != "nothing":
        template = "</s> $A" if adds == "the begin" else "$A </s>"
        tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=[("</s>", 2)])
    encoder = DocumentEncoder(save_tokenizer(tmp_path, tokenizer, bos_token="</s>", eos_token="</s>"))
    assert (encoder.bos_ids, encoder.eos_ids) == ([], [2])


def test_document_encoder_rejects_tokenizer_without_eos_unless_end_token_is_empty(tmp_path: Path) -> None:
    save_tokenizer(tmp_path, Tokenizer(models.WordLevel({"a": 0, "b": 1})))
    with pytest.raises(UsageError, match=r"does not define an end-of-document token.*--end-token ''"):
        DocumentEncoder(tmp_path)
    encoder = DocumentEncoder(tmp_path, end_token="")
    assert encode(encoder, "a") == [0]
    with pytest.raises(KitError, match=r"the tokenizer cannot encode this text \(WordLevel error"):
        encode(encoder, "c")


def test_tiktoken_and_sentencepiece_files_are_rejected_with_advice(tmp_path: Path) -> None:
    """Meta's tiktoken file lacks the special tokens, even after conversion by transformers."""
    (tmp_path / "tokenizer.model").write_text("AA== 0\nAQ== 1\n")
    with pytest.raises(
        UsageError, match=r"Meta's original download, which lacks the special tokens; download the Llama"
    ):
        DocumentEncoder(tmp_path)
    (tmp_path / "tokenizer.model").write_bytes(b"\n\x0e\n\x05<unk>")  # of SentencePiece
    with pytest.raises(UsageError, match=r"T\.from_pretrained"):
        DocumentEncoder(tmp_path)


def test_corrupt_tokenizer_file_is_named_in_error(tmp_path: Path) -> None:
    save_tokenizer(tmp_path, train_tokenizer("gpt 2"))
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "</')
    with pytest.raises(UsageError, match=r"cannot read .*tokenizer_config\.json .*download the tokenizer again"):
        DocumentEncoder(tmp_path)
    for content, message in (
        ('{"vocab": 5}', r"tokenizer\.json is not a valid tokenizer"),
        ("version https://git-lfs.github.com/spec/v1\n", "is a Git LFS pointer"),
        ("<!DOCTYPE html>", "is a web page"),
    ):
        (tmp_path / "tokenizer.json").write_text(content)
        with pytest.raises(UsageError, match=message):
            DocumentEncoder(tmp_path)

    (tmp_path / "tokenizer.json").rename(tmp_path / "tokenizer.model")
    with pytest.raises(UsageError, match=r"it only has tokenizer\.model.*save_pretrained"):
        DocumentEncoder(tmp_path)


def test_document_encoder_ignores_tokenizers_saved_truncation_and_padding(tmp_path: Path) -> None:
    """transformers saves the truncation and padding settings of its last batch."""
    tokenizer = train_tokenizer("gpt 2")
    expected = tokenizer.encode(TEXT).ids
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=9000)
    assert encode(
        DocumentEncoder(save_tokenizer(tmp_path, tokenizer, eos_token="</s>"), parse_special_tokens=True), TEXT
    ) == [*expected, 2]


def test_document_encoder_disables_bpe_dropout_and_tokenizer_comparison_ignores_it(tmp_path: Path) -> None:
    """A tokenizer keeps the dropout that it was trained with, and would encode a text differently each time."""
    tokenizer = train_tokenizer("gpt 2")
    expected = tokenizer.encode(TEXT).ids
    folders = [save_tokenizer(tmp_path / "without", tokenizer, eos_token="</s>")]
    tokenizer.model.dropout = 0.5
    folders.append(save_tokenizer(tmp_path / "with", tokenizer, eos_token="</s>"))
    assert [encode(DocumentEncoder(folder, parse_special_tokens=True), TEXT) for folder in folders] == [
        [*expected, 2]
    ] * 2

    files = [folder / "tokenizer.json" for folder in folders]
    spec = json.loads(files[0].read_text())
    spec["model"]["merges"] = [" ".join(pair) for pair in spec["model"]["merges"]]  # as older versions write it
    files[0].write_text(json.dumps(spec))
    assert is_same_tokenizer(*files)


def test_token_writer_splits_document_longer_than_max_document_tokens_without_losing_tokens(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_writer, "MAX_DOCUMENT_TOKENS", 100)
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 100)
    file = token_writer.TokenFileWriter(
        tmp_path / "x", DocumentEncoder(save_tokenizer(tmp_path, train_tokenizer("gpt 2"), eos_token="</s>"))
    )
    count = file.write(split_chunks([TEXT]))
    file.close()

    assert file.max_token_id > 2
    (token_file,) = token_files(str(tmp_path))
    assert token_file[0].stat().st_size == 2 * count
    (index,) = load_indexes(str(tmp_path))
    assert index.read_lengths().max() <= 100 < count
    assert index.read_lengths().sum() == count
