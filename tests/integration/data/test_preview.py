"""What a person sees of a dataset: how its texts come back from their tokens."""

from __future__ import annotations

import json
import re
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tokenizers import Tokenizer, decoders, models, normalizers, pre_tokenizers, trainers
from typer.testing import CliRunner

from launcher.cli import app
from launcher.data import preview
from launcher.data.assets import command, convert, tokenizer_training

STORY = 'def greet(name):\n\tprint("Hello, Zürich")\nENDS HERE in 北京'


@pytest.fixture(autouse=True)
def _in_this_process(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)  # processes take a second each time


def keeps_all(folder: Path) -> Path:
    tokenizer_training.train_tokenizer([STORY], 300, folder)
    return folder


def like_bert(folder: Path) -> Path:
    """It writes words in small letters, with a space between them, and does not know Chinese."""
    made = Tokenizer(models.WordPiece(unk_token="[UNK]"))
    made.normalizer = normalizers.BertNormalizer()
    made.pre_tokenizer = pre_tokenizers.BertPreTokenizer()
    made.decoder = decoders.WordPiece()
    made.train_from_iterator([STORY.replace("北京", "")], trainers.WordPieceTrainer(special_tokens=["[UNK]", "[SEP]"]))
    folder.mkdir()
    made.save(str(folder / "tokenizer.json"))
    (folder / "tokenizer_config.json").write_text(json.dumps({"eos_token": "[SEP]"}))
    return folder


def shown(tmp_path: Path, tokenizer: Path, *texts: str) -> list[str]:
    (tmp_path / "a.jsonl").write_text("".join(f"{json.dumps({'text': text})}\n" for text in texts))
    return [*preview.preview_lines(command.import_text(tmp_path, "mine", [tmp_path / "a.jsonl"], tokenizer, print))]


def test_texts_are_shown_as_their_tokens_say_them(tmp_path: Path) -> None:
    title, story, literal, long, legend, of_escapes = shown(
        tmp_path, keeps_all(tmp_path / "t"), STORY, r"a\nb<|end|>", "x " * 999
    )
    assert re.match(r"mine has 3 documents with [\d,]+ tokens, 6\d\d each on average\. The model reads:", title)
    line = 'def greet(name):↵⇥print("Hello, Zürich")↵ENDS HERE in 北京'
    assert story.strip() == f"«<|begin|>»{line}«<|end|>»"
    assert literal.strip() == r"«<|begin|>»a\nb<|end|>«<|end|>»", "what looks like a line end or a token, and is none"
    assert long.strip() == f"«<|begin|>»{'x ' * 74}x…«<|end|>»"
    assert "a newline" in legend
    assert "with --unescape" in of_escapes


def test_records_that_are_written_as_texts_are_named(tmp_path: Path) -> None:
    tokenizer = keeps_all(tmp_path / "t")
    chat = [{"role": "user", "content": "Hi"}]
    assert "--field NAME.PART" in shown(tmp_path, tokenizer, json.dumps(chat), str(chat[0]))[-1]
    assert "--field" not in shown(tmp_path, tokenizer, json.dumps(chat), "a text")[-1]


def test_what_a_tokenizer_cannot_write_is_named(tmp_path: Path) -> None:
    *_, last = shown(tmp_path, like_bert(tmp_path / "t"), STORY)
    assert "does not preserve capital letters, newlines, tabs, repeated spaces, accents, non-Latin scripts; if" in last


def test_texts_that_are_there_twice_are_named(tmp_path: Path) -> None:
    tokenizer = keeps_all(tmp_path / "t")
    *_, last = shown(tmp_path, tokenizer, STORY, "one", STORY)
    assert last.startswith("of 2 sampled documents, 2 occur more than once (for example, in a and a),")

    copy = tmp_path / "copy of a.txt"
    for file in (copy, tmp_path / "b.txt"):
        file.write_text(STORY)
    *_, last = preview.preview_lines(
        command.import_text(tmp_path, "mine", [copy, tmp_path / "b.txt"], tokenizer, print)
    )
    assert last.startswith("copy of a has the same text as b, so the model reads it twice")


def test_the_command_text_shows_a_dataset_again(tmp_path: Path) -> None:
    said = shown(tmp_path, keeps_all(tmp_path / "t"), "one", "two")
    for name in ("mine", str(tmp_path / "assets" / "mine")):
        done = CliRunner().invoke(app, ["text", name, "--outputs", str(tmp_path)])
        assert done.stdout.splitlines() == said
