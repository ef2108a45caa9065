"""Tokenizers as people have them, and the tokens of texts that are cut."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

from launcher.common.errors import KitError, UsageError
from launcher.data.assets import documents, token_writer
from launcher.data.assets.documents import split_chunks
from launcher.data.assets.token_writer import DocumentEncoder
from launcher.data.tokens import find_tokenizer, is_same_tokenizer, token_files

TEXT = "Some words of a text, and more of them: don't stop. 1,000 times </s> is enough!\n" * 30


def saved(folder: Path, tokenizer: Tokenizer, **config: Any) -> Path:
    folder.mkdir(exist_ok=True)
    tokenizer.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps(config))
    return folder


def learnt(kind: str) -> Tokenizer:
    """A small tokenizer, built as those of well-known models."""
    specials: Any = ["<unk>", "<s>", "</s>"]
    if kind == "unigram":
        made = Tokenizer(models.Unigram())
        made.pre_tokenizer = pre_tokenizers.Metaspace()
        trainer: Any = trainers.UnigramTrainer(
            vocab_size=150, special_tokens=specials, unk_token="<unk>", show_progress=False
        )
    else:
        made = Tokenizer(models.BPE(unk_token="<unk>"))
        if kind == "llama 2":
            made.normalizer = normalizers.Sequence([normalizers.Prepend("▁"), normalizers.Replace(" ", "▁")])
            made.pre_tokenizer = pre_tokenizers.Split("▁", "merged_with_next")
        else:
            made.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=kind == "roberta")
        trainer = trainers.BpeTrainer(vocab_size=400, special_tokens=specials, show_progress=False)

    made.train_from_iterator([TEXT], trainer)
    if kind == "llama 2":
        made.pre_tokenizer = None  # its merges keep to words all the same
    return made


def encoded(encoder: DocumentEncoder, text: str) -> list[int]:
    return [token for found, _ in encoder.encode(split_chunks([text])) for token in found]


def test_a_tokenizer_is_found_where_the_guides_of_torchtitan_put_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    ours, theirs = Path("outputs/assets/Llama-3.1-8B"), Path("assets/hf/Llama-3.1-8B")
    assert find_tokenizer(ours) == ours
    for folder in theirs, ours:
        folder.mkdir(parents=True)
        saved(folder, learnt("gpt 2"))
        assert find_tokenizer(ours) == folder


@pytest.mark.parametrize("kind", ["gpt 2", "roberta", "llama 2", "unigram"])
def test_a_text_that_is_cut_has_the_same_tokens(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str) -> None:
    tokenizer = learnt(kind)
    encoder = DocumentEncoder(saved(tmp_path, tokenizer, eos_token="</s>"), parse_special_tokens=True)
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 100)
    found = encoded(encoder, TEXT)
    assert found == [*tokenizer.encode(TEXT).ids, 2]


@pytest.mark.parametrize("kind", ["gpt 2", "llama 2", "unigram"])
def test_special_tokens_stay_text(tmp_path: Path, kind: str) -> None:
    encoder = DocumentEncoder(saved(tmp_path, learnt(kind), eos_token="</s>"))
    found = encoded(encoder, TEXT)
    assert found.count(2) == 1
    assert found[-1] == 2


def test_the_tokenizer_says_what_stands_between_texts(tmp_path: Path) -> None:
    tokenizer = learnt("gpt 2")

    def around(end: str | None = None) -> list[int]:
        return encoded(DocumentEncoder(tmp_path, end_token=end), "")

    saved(tmp_path, tokenizer, bos_token="<s>", eos_token={"content": "</s>"})
    assert around() == [1, 2]
    assert around("<unk>") == [1, 0]

    saved(tmp_path, tokenizer)
    assert encoded(DocumentEncoder(tmp_path), "") == [2], "by its usual name"

    saved(tmp_path, tokenizer, bos_token="<start>", eos_token="<stop>")
    assert around() == [2], "the tokenizer has none of them, so the model has no room for them"
    saved(tmp_path, tokenizer)

    (tmp_path / "special_tokens_map.json").write_text('\ufeff{"eos_token": "<unk>"}')
    assert around() == [0]

    tokenizer.post_processor = processors.TemplateProcessing(single="<s> $A", special_tokens=[("<s>", 1)])
    saved(tmp_path, tokenizer, bos_token="<s>", eos_token="</s>")
    assert around() == [1, 2], "it adds the first by itself, as that of Llama 3.1"

    with pytest.raises(UsageError, match="--end-token '<x>' is not in the tokenizer's vocabulary"):
        around("<x>")


@pytest.mark.parametrize("adds", ["nothing", "the begin", "the end"])
def test_a_token_for_begin_and_end_stands_once_between_two_texts(tmp_path: Path, adds: str) -> None:
    """SmolLM2 has learnt it so."""
    tokenizer = learnt("gpt 2")
    if adds != "nothing":
        template = "</s> $A" if adds == "the begin" else "$A </s>"
        tokenizer.post_processor = processors.TemplateProcessing(single=template, special_tokens=[("</s>", 2)])
    encoder = DocumentEncoder(saved(tmp_path, tokenizer, bos_token="</s>", eos_token="</s>"))
    assert (encoder.bos_ids, encoder.eos_ids) == ([], [2])


def test_a_tokenizer_that_names_no_end_is_refused(tmp_path: Path) -> None:
    saved(tmp_path, Tokenizer(models.WordLevel({"a": 0, "b": 1})))
    with pytest.raises(UsageError, match=r"does not define an end-of-document token.*--end-token ''"):
        DocumentEncoder(tmp_path)
    encoder = DocumentEncoder(tmp_path, end_token="")
    assert encoded(encoder, "a") == [0]
    with pytest.raises(KitError, match=r"the tokenizer cannot encode this text \(WordLevel error"):
        encoded(encoder, "c")


def test_a_tokenizer_of_meta_lacks_special_tokens(tmp_path: Path) -> None:
    """It is a file of tiktoken. What transformers makes of it has none, either."""
    (tmp_path / "tokenizer.model").write_text("AA== 0\nAQ== 1\n")
    with pytest.raises(
        UsageError, match=r"Meta's original download, which lacks the special tokens; download the Llama"
    ):
        DocumentEncoder(tmp_path)
    (tmp_path / "tokenizer.model").write_bytes(b"\n\x0e\n\x05<unk>")  # of SentencePiece
    with pytest.raises(UsageError, match=r"T\.from_pretrained"):
        DocumentEncoder(tmp_path)


def test_a_damaged_tokenizer_is_named(tmp_path: Path) -> None:
    saved(tmp_path, learnt("gpt 2"))
    (tmp_path / "tokenizer_config.json").write_text('{"eos_token": "</')
    with pytest.raises(UsageError, match=r"cannot read .*tokenizer_config\.json .*download the tokenizer again"):
        DocumentEncoder(tmp_path)
    for content, says in (
        ('{"vocab": 5}', r"tokenizer\.json is not a valid tokenizer"),
        ("version https://git-lfs.github.com/spec/v1\n", "is a Git LFS pointer"),
        ("<!DOCTYPE html>", "is a web page"),
    ):
        (tmp_path / "tokenizer.json").write_text(content)
        with pytest.raises(UsageError, match=says):
            DocumentEncoder(tmp_path)

    (tmp_path / "tokenizer.json").rename(tmp_path / "tokenizer.model")
    with pytest.raises(UsageError, match=r"it only has tokenizer\.model.*save_pretrained"):
        DocumentEncoder(tmp_path)


def test_a_batch_of_the_past_is_forgotten(tmp_path: Path) -> None:
    """transformers saves how it has cut and filled up its last batch."""
    tokenizer = learnt("gpt 2")
    whole = tokenizer.encode(TEXT).ids
    tokenizer.enable_truncation(8)
    tokenizer.enable_padding(length=9000)
    assert encoded(DocumentEncoder(saved(tmp_path, tokenizer, eos_token="</s>"), parse_special_tokens=True), TEXT) == [
        *whole,
        2,
    ]


def test_a_text_has_the_same_tokens_each_time(tmp_path: Path) -> None:
    """A tokenizer that was made with BPE dropout keeps it, and would write each text in another way each time."""
    tokenizer = learnt("gpt 2")
    whole = tokenizer.encode(TEXT).ids
    places = [saved(tmp_path / "without", tokenizer, eos_token="</s>")]
    tokenizer.model.dropout = 0.5
    places.append(saved(tmp_path / "with", tokenizer, eos_token="</s>"))
    assert [encoded(DocumentEncoder(place, parse_special_tokens=True), TEXT) for place in places] == [[*whole, 2]] * 2

    files = [place / "tokenizer.json" for place in places]
    said = json.loads(files[0].read_text())
    said["model"]["merges"] = [" ".join(pair) for pair in said["model"]["merges"]]  # as older versions write it
    files[0].write_text(json.dumps(said))
    assert is_same_tokenizer(*files)


def test_a_document_that_is_too_long_for_the_index_loses_no_token(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(token_writer, "MAX_DOCUMENT_TOKENS", 100)
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 100)
    file = token_writer.TokenFileWriter(
        tmp_path / "x", DocumentEncoder(saved(tmp_path, learnt("gpt 2"), eos_token="</s>"))
    )
    count = file.write(split_chunks([TEXT]))
    file.close()

    assert file.max_token_id > 2
    (found,) = token_files(str(tmp_path))
    assert found[0].stat().st_size == 2 * count
