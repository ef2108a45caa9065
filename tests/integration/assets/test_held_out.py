"""`assets --holdout` puts each document on one side, which depends only on its text."""

import json
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from launcher.assets import conversion, convert
from launcher.assets.formats.holdout import HASHED_CHARS, Holdout, is_held_out
from launcher.assets.held_out import parse_share
from launcher.common.errors import UsageError
from launcher.data.completeness import find_gaps
from launcher.data.document_index import load_indexes
from tests.support.dataset_imports import import_text
from tests.support.text_shards import WORDS, write_tokenizer

SHARE = 0.2
TEXTS = [f"{first} {second}" for first in WORDS[:10] for second in WORDS[:10]]
HELD_OUT = [text for text in TEXTS if is_held_out(text, SHARE)]
TRAINED = [text for text in TEXTS if text not in HELD_OUT]


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)
    monkeypatch.setattr(conversion, "load_encoder", convert.DocumentEncoder)
    write_tokenizer(Path("tokenizer"))


def write(name, texts):
    Path(name).write_text("".join(f"{json.dumps({'text': text})}\n" for text in texts))
    return Path(name)


def run(*files, name="web", **options):
    import_text(Path(), name, files, Path("tokenizer"), print, **options)


def count_documents():
    return [sum(each.num_documents for each in load_indexes(f"assets/{name}")) for name in ("web", "web_validation")]


def test_split_is_stable_and_has_about_the_requested_share():
    held_out = [number for number in range(20_000) if is_held_out(f"document {number}", 0.01)]
    assert held_out[:3] == [609, 665, 773], "another hash would move the documents of existing datasets"
    assert 160 < len(held_out) < 240


def test_side_of_a_long_document_does_not_depend_on_its_chunks():
    for number in range(10):
        text = f"{number} " + "word " * (HASHED_CHARS // 2)
        for size in 1000, 70_000:
            chunks = [(text[start : start + size], start + size >= len(text)) for start in range(0, len(text), size)]
            for is_validation in False, True:
                expected = chunks if is_held_out(text, 0.5) == is_validation else []
                assert list(Holdout(0.5, is_validation).select(chunks * 2)) == expected * 2


def test_copies_in_later_files_stay_on_their_side_even_without_the_option():
    first = write("a.jsonl", TEXTS)
    run(first, holdout=SHARE)
    assert count_documents() == [len(TRAINED), len(HELD_OUT)]
    before = Path("assets/web_validation/a.bin").read_bytes()

    Path("small").mkdir()
    for number, text in enumerate(TEXTS):
        Path(f"small/{number}.txt").write_text(f"{text}\n")
    run(first, write("b.jsonl", TEXTS[::-1]), Path("small"))
    assert count_documents() == [3 * len(TRAINED), 3 * len(HELD_OUT)]
    assert Path("assets/web_validation/a.bin").read_bytes() == before


def test_file_with_documents_for_only_one_side_is_added_and_does_not_block_a_repair():
    files = [write("a.jsonl", TEXTS), write("b.jsonl", TRAINED[:1]), write("c.jsonl", HELD_OUT[:1])]
    for file in files:
        run(file, holdout=SHARE)
    expected = [len(TRAINED) + 1, len(HELD_OUT) + 1]
    assert count_documents() == expected

    def protect_reader(folder, names, *, is_repair=False):
        assert is_repair or not names

    Path("assets/web_validation/a.bin").unlink()
    run(*files, holdout=SHARE, guard=protect_reader)
    assert count_documents() == expected
    assert not [*find_gaps(Path("assets/web")), *find_gaps(Path("assets/web_validation"))]


def test_import_that_would_move_documents_is_rejected():
    file = write("a.jsonl", TEXTS)
    run(file, holdout=SHARE)
    with pytest.raises(UsageError, match="imported with --holdout 20%, so --holdout 30% would move documents"):
        run(file, holdout=0.3)
    with pytest.raises(UsageError, match="import the text with --name web,"):
        run(file, name="web_validation")
    run(file, holdout=0.5, remove_others=True)
    assert count_documents()[1] == sum(is_held_out(text, 0.5) for text in TEXTS)

    run(file, name="whole")
    with pytest.raises(UsageError, match="imported without --holdout"):
        run(file, name="whole", holdout=SHARE)
    run(file, name="own_validation")
    with pytest.raises(UsageError, match="own_validation, which contains other data"):
        run(file, name="own", holdout=SHARE, remove_others=True)


@pytest.mark.parametrize(("texts", "problem"), [(TRAINED[:1], "none"), (HELD_OUT[:1], "all")])
def test_split_with_an_empty_side_is_rejected_and_can_be_corrected(texts, problem):
    file = write("a.jsonl", texts)
    with pytest.raises(UsageError, match=f"holds out {problem} of the documents"):
        run(file, holdout=SHARE)
    run(file, write("b.jsonl", TEXTS), holdout=SHARE)
    assert sum(count_documents()) == len(TEXTS) + 1


def test_share_is_a_percentage_or_a_fraction():
    assert parse_share("0.7%") == parse_share("0.007") == 0.007
    for text in "", "0", "1", "5", "60%", "-1%", "nan", "1 %":
        with pytest.raises(UsageError, match=r"such as 1% or 0\.01"):
            parse_share(text)
