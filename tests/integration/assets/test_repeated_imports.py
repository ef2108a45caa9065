"""An import loses no document, counts no file twice, and takes no held-out or unreadable file."""

from __future__ import annotations

import json
import os
import random
import re
import shutil
import subprocess
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from tokenizers import Tokenizer

from launcher.assets import conversion, convert, text_folder
from launcher.assets.formats.documents import ReadOptions
from launcher.common.errors import KitError, UsageError
from launcher.data.completeness import find_gaps
from launcher.data.document_index import load_indexes
from tests.support.dataset_imports import import_text
from tests.support.text_shards import WORDS, dataset_files, write_tokenizer

WEB = Path("assets/web")


@pytest.fixture(autouse=True)
def workspace(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(convert, "worker_pool", ThreadPoolExecutor)
    monkeypatch.setattr(conversion, "load_encoder", convert.DocumentEncoder)
    write_tokenizer(Path("tokenizer"))


def text(label):
    return " ".join([label, *random.Random(label).choices(WORDS, k=60)])


def write(path, *labels):
    """Write one document per label, or one that is labeled with the file's stem."""
    file = Path(path)
    file.parent.mkdir(parents=True, exist_ok=True)
    texts = [text(label) for label in labels or [file.stem]]
    file.write_text("\n".join(json.dumps({"text": each}) for each in texts) if file.suffix == ".jsonl" else texts[0])


def run(*paths, echo=print, replace=False, **options):
    """Import the paths, and return the labels of each token file's documents."""
    files = [Path(path) for path in paths]
    import_text(Path(), "web", files, Path("tokenizer"), echo, ReadOptions(**options), remove_others=replace)
    assert not list(find_gaps(WEB))
    decoder = Tokenizer.from_file("tokenizer/tokenizer.json")
    labels = {}
    for index in load_indexes(str(WEB)):
        documents = [index.read_tokens(index.token_offset(n), size) for n, size in enumerate(index.read_lengths())]
        labels[index.path.stem] = [decoder.decode(tokens.tolist()).split()[0] for tokens in documents]
    return labels


def rejection(*paths, **options):
    """Return the error of an import, which must leave the dataset as it was."""
    before = dataset_files(WEB)
    with pytest.raises(UsageError) as caught:
        run(*paths, **options)
    assert dataset_files(WEB) == before
    assert not any("unfinished" in gap.message for gap in find_gaps(WEB))
    return str(caught.value)


def discard_as_advised(message):
    subprocess.run(["bash", "-c", re.search("`(rm .*)`", message)[1]], check=True, timeout=30)


def import_inbox(labels="abc", *, with_list=True):
    for label in labels:
        write(f"inbox/{label}.txt")
    assert run("inbox") == {"inbox": list(labels)}
    if not with_list:  # As versions up to 1.15 stored it.
        (WEB / "inbox.files").unlink()


# -- Deleted and changed files -----------------------------------------------------------------


@pytest.mark.parametrize("deleted", ["a", "abc"])
def test_documents_of_deleted_files_stay_in_their_token_file(deleted):
    import_inbox()
    first = dataset_files(WEB)
    for label in deleted:
        os.remove(f"inbox/{label}.txt")
    write("inbox/d.txt")
    assert run("inbox") == {"inbox": [*"abc"], "inbox-2": ["d"]}
    write("inbox/e.txt")
    assert run("inbox") == {"inbox": [*"abc"], "inbox-2": [*"de"]}
    os.remove("inbox/d.txt")
    write("inbox/f.txt")
    assert run("inbox") == {"inbox": [*"abc"], "inbox-2": [*"de"], "inbox-3": ["f"]}
    assert first.items() <= dataset_files(WEB).items()
    assert run("inbox", replace=True) == {"inbox": sorted(set("abcef") - set(deleted))}


@pytest.mark.parametrize("change", ["edit", "options", "purge"])
def test_token_file_with_deleted_members_is_not_rebuilt_until_the_user_discards_it(change):
    write("other.txt")
    import_inbox()
    run("other.txt")
    for name in "other.txt", "inbox/a.txt":
        os.remove(name)
    if change == "edit":
        Path("inbox/b.txt").write_text(text("b") + " more")
    elif change == "purge":
        (WEB / "inbox.idx").unlink()
    options = {"separator": "\n"} if change == "options" else {}
    message = rejection("inbox", **options)
    assert "inbox: a.txt" in message
    discard_as_advised(message)
    assert run("inbox", **options) == {"inbox": [*"bc"], "other": ["other"]}


def test_touched_renamed_and_moved_small_files_are_neither_rejected_nor_imported_again():
    import_inbox()
    os.utime("inbox/a.txt", (1, 1))
    os.rename("inbox/b.txt", "inbox/renamed.txt")
    assert run("inbox") == {"inbox": [*"abc"]}
    os.rename("inbox", "moved")
    assert run("moved") == {"inbox": [*"abc"]}
    write("moved/d.txt")
    assert run("moved") == {"inbox": [*"abc"], "moved": ["d"]}


def test_renamed_file_with_its_own_token_file_is_rejected():
    write("a.txt")
    run("a.txt")
    os.rename("a.txt", "b.txt")
    assert "a.txt, which no longer exists" in rejection("b.txt")


@pytest.mark.parametrize("path", ["raw/crawl.jsonl", "raw"])
def test_reused_file_name_is_rejected_and_its_new_tokens_are_kept_but_a_correction_is_accepted(path):
    write("raw/crawl.jsonl", *"abcdef")
    run(path)
    write("raw/crawl.jsonl", *"abcdeF")
    assert list(run(path).values()) == [[*"abcdeF"]]

    write("raw/crawl.jsonl", *"xyz")
    write("more.txt")
    rejection(path, "more.txt")
    lines = []
    discard_as_advised(rejection(path, "more.txt", echo=lines.append))
    assert sorted(run(path, "more.txt", echo=lines.append).values()) == [["more"], [*"xyz"]]
    assert lines == [], "nothing should be tokenized again"


def test_edited_plain_text_replaces_its_tokens():
    write("book.txt")
    run("book.txt")
    Path("book.txt").write_text(f"Preface {text('book')}")
    assert run("book.txt") == {"book": ["Preface"]}


def test_purged_token_files_of_a_folder_are_rebuilt_identically():
    import_inbox()
    os.remove("inbox/a.txt")
    write("inbox/d.txt")
    run("inbox")
    expected = dataset_files(WEB)
    (WEB / "inbox-2.bin").unlink()
    run("inbox")
    assert dataset_files(WEB) == expected


def test_interrupted_import_continues_after_a_file_was_deleted():
    def interrupt(line):
        raise KeyboardInterrupt

    import_inbox()
    write("inbox/d.txt")
    for deleted in "ab":
        with pytest.raises(KeyboardInterrupt):
            run("inbox", echo=interrupt)
        os.remove(f"inbox/{deleted}.txt")
    assert run("inbox") == {"inbox": [*"abc"], "inbox-2": ["d"]}


# -- Folders that an earlier version imported --------------------------------------------------


def test_unchanged_folder_without_a_list_keeps_its_token_file_and_gets_a_list():
    import_inbox(with_list=False)
    before, lines = dataset_files(WEB), []
    assert run("inbox/a.txt", echo=lines.append) == {"inbox": [*"abc"]}
    assert before.items() < dataset_files(WEB).items()
    assert lines == []
    os.remove("inbox/a.txt")
    assert run("inbox") == {"inbox": [*"abc"]}


def test_folder_without_a_list_may_grow_but_loses_no_document():
    import_inbox("abcdefgh", with_list=False)
    write("inbox/i.txt")
    assert "may already contain inbox/i.txt" in rejection("inbox/i.txt")
    os.rename("inbox/a.txt", "a.txt")
    assert "has documents that are no longer in" in rejection("inbox")
    os.rename("a.txt", "inbox/a.txt")
    assert run("inbox") == {"inbox": [*"abcdefghi"]}


# -- Files that several inputs cover -----------------------------------------------------------


@pytest.mark.parametrize("seed", range(12))
def test_each_file_is_in_the_dataset_once_after_any_history(seed, monkeypatch):
    monkeypatch.setattr(text_folder, "SMALL_FILE_BYTES", 1000)
    rng = random.Random(seed)
    Path("link").symlink_to("top")
    files, expected = [], set()
    for number in range(8):
        for label in f"a{number}", f"b{number}":
            files.append(Path(rng.choice(["top", "top/sub", "top/sub/deep"]), f"{label}.txt"))
            write(files[-1])
        if rng.random() < 0.4:
            files.pop(rng.randrange(len(files))).unlink()
        if rng.random() < 0.3:  # The file is no longer small.
            files[-1].write_text(files[-1].read_text() + " and" * 200)
        paths = [rng.choice([file, *file.parents[:-1]]) for file in rng.choices(files, k=rng.randint(1, 2))]
        expected |= {file.stem for file in files if {file, *file.parents}.intersection(paths)}
        spelled = [str(path).replace("top", rng.choice(["top", "link"])) for path in paths]
        assert Counter(label for labels in run(*spelled).values() for label in labels) == Counter(expected)


def test_folder_takes_the_small_files_that_the_same_command_names_except_those_that_it_skips():
    for name in "a.txt", "sub/b.txt", "README.txt":
        write(f"top/{name}")
    assert run("top/a.txt", "top/sub", "top", "top/README.txt") == {"top": [*"ab"], "README": ["README"]}


# -- Held-out files ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("training", "held_out"),
    [
        (["data/train-0-of-2.jsonl", "data/train-1-of-2.jsonl", "extra.jsonl"], "data/validation-0-of-1.jsonl"),
        (["en/c4-train.0.jsonl"], "en/c4-test.0.jsonl"),
        (["train_test_split/train.jsonl"], "train_test_split/test.jsonl"),
        (["train/pos/1.txt", "train/neg/2.txt"], "test/pos/3.txt"),
        (["wiki.train.txt"], "wiki.valid.txt"),
        (["wiki.train.tokens"], "wiki.test.tokens"),
        (["news-train/1", "news-train/2"], "news-test/3"),
    ],
)
def test_folder_with_splits_is_rejected_and_the_advice_imports_only_training_files(training, held_out):
    for number, name in enumerate(training):
        write(f"my set/{name}", f"train{number}")
    write(f"my set/{held_out}", "held")
    advice = rejection("my set").partition("--text ")[2]
    paths = subprocess.check_output(["bash", "-c", f"printf '%s\\n' {advice}"], text=True, timeout=30).splitlines()
    labels = [label for labels in run(*paths).values() for label in labels]
    assert sorted(labels) == [f"train{number}" for number in range(len(training))]
    assert held_out in rejection("my set")


def test_named_splits_are_imported_with_a_note_and_their_folder_can_be_repaired():
    for name in "train", "test":
        write(f"set/{name}.jsonl")
    lines = []
    expected = run("set/train.jsonl", "set/test.jsonl", echo=lines.append)
    assert lines[0].startswith("1 of 2 files look like validation or test data, such as test.jsonl")
    (WEB / "test.bin").unlink()
    assert run("set") == expected == {"train": ["train"], "test": ["test"]}


@pytest.mark.parametrize(
    "names",
    [
        ["night-train.txt", "blood-test.txt"],
        ["test.jsonl", "validation.jsonl"],
        ["train/loop.py", "test/test_loop.py", "main.py", "tests/train.jsonl", "tests/test.jsonl"],
    ],
)
def test_folder_that_only_resembles_splits_is_imported_without_a_note(names):
    for name in names:
        write(f"set/{name}")
    lines = []
    assert len(run("set", echo=lines.append)["set"]) == len(names)
    assert not any("test data" in line for line in lines)


# -- Unreadable files --------------------------------------------------------------------------


def test_all_unreadable_files_are_listed_before_any_is_tokenized():
    for number in range(20):
        write(f"set/{number}.jsonl")
    bad = {f"{number}.txt": b"caf\xe9" for number in range(6)}
    bad |= {"lfs.jsonl": b"version https://git-lfs.github.com/spec/v1\n", "other.jsonl": b'{"content": "one"}'}
    for name, content in bad.items():
        Path("set", name).write_bytes(content)
    lines = []
    assert "the 8 files above cannot be used" in rejection("set", echo=lines.append)
    assert [re.search(r"/set/([\w.]+)", line)[1] for line in lines] == list(bad)


def test_metadata_without_text_is_skipped_unless_most_files_lack_the_field():
    for name in "abc":
        write(f"set/{name}.txt")
    Path("set/labels.csv").write_text("file,label\na,1\n")
    Path("set/stats.json").write_text('{"count": 3}')
    assert run("set") == {"set": [*"abc"]}
    for number in range(3):
        Path(f"set/{number}.json").write_text('{"content": "one"}')
    assert "the 5 files above" in rejection("set")


def test_repository_is_imported_without_binary_files_or_its_one_legacy_file_but_a_wrong_encoding_is_rejected():
    for name in "a.c", "b.c", "c.c", "Makefile":
        write(f"repo/{name}")
    skipped = {"old.c": b"/* caf\xe9 */", "a.o": b"\x7fELF\0\xff", "tsconfig.json": b"{\n// no\n}", "empty.c": b""}
    for name, content in skipped.items():
        Path("repo", name).write_bytes(content)
    assert run("repo") == {"repo": ["Makefile", *"abc"]}

    shutil.copy("repo/old.c", "repo/older.c")
    assert "the 2 files above" in rejection("repo")
    assert len(run("repo", encoding="cp1252")["repo"]) == 6


def test_only_files_with_the_complete_name_of_a_license_or_readme_are_skipped():
    documents = ["canal-lock.text", "changelog.jsonl", "license-plates.txt", "notice-1.txt", "notice.txt"]
    for name in *documents, "LICENSE", "NOTICE.txt", "README.md", "readme.txt":
        write(f"set/{name}")
    assert run("set") == {"set": [Path(name).stem for name in documents]}


@pytest.mark.parametrize("num_shards", [0, 9])
@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("part-ab", b'of one"}\n{"text": "two"}\n'),
        ("news.csv.1", b"id,text\n1,One\n"),
        ("part-ac.gz", b"\x1f\x8b\x08cut off"),
        ("other.jsonl", b"version https://git-lfs.github.com/spec/v1\n"),
    ],
)
def test_rejected_file_stops_the_import_of_its_directory(num_shards, name, content):
    write("set/part.jsonl")
    Path("set/part.jsonl").rename("set/part-aa")
    for number in range(num_shards):
        write(f"set/{number}.jsonl")
    Path("set", name).write_bytes(content)
    with pytest.raises(KitError, match=name):
        run("set")
    assert not dataset_files(WEB).keys() & {"set.bin", "set.idx"}


def test_json_files_of_a_repository_do_not_stop_its_import():
    for name in "a.c", "b.c":
        write(f"repo/{name}")
    Path("repo/a.json.in").write_text('{\n"version": "@VERSION@"\n}')
    assert run("repo") == {"repo": [*"ab"]}


@pytest.mark.parametrize(("num_others", "is_accepted"), [(1, True), (9, False)])
def test_directory_of_single_records_is_rejected_if_many_lack_the_field(num_others, is_accepted):
    Path("set").mkdir()
    for number in range(30):
        Path(f"set/{number}.json").write_text(json.dumps({"body" if number < num_others else "text": text("a")}))
    if is_accepted:
        assert len(run("set")["set"]) == 29
    else:
        assert "the 9 files above" in rejection("set")


def test_field_option_is_rejected_for_plain_text_unless_that_accompanies_records():
    for name in "a.jsonl", "b.txt", "c.dat":
        write(name)
    assert re.search(r"does not apply to \S*b.txt", rejection("b.txt", field="body"))
    assert re.search(r"does not apply to \S*c.dat,", rejection("a.jsonl", "b.txt", "c.dat", has_field_option=True))
    lines = []
    assert run("a.jsonl", "b.txt", echo=lines.append, has_field_option=True) == {"a": ["a"], "b": ["b"]}
    assert lines[0].startswith("--field does not apply to plain text")


def test_purged_token_file_is_rebuilt_although_a_new_import_would_be_rejected(monkeypatch):
    Path("a.jsonl").write_text('{"text": "one"}\n' * 6 + '{"content": "two"}\n' * 4)
    with monkeypatch.context() as earlier_version:
        earlier_version.setattr("launcher.assets.formats.documents.MAX_MISSING_FIELD_FRACTION", 0.5)
        run("a.jsonl")
    expected = dataset_files(WEB)
    (WEB / "a.bin").unlink()
    run("a.jsonl")
    assert dataset_files(WEB) == expected
    shutil.copy("a.jsonl", "b.jsonl")
    assert "4 of 10 records would be dropped" in rejection("b.jsonl")


def test_each_small_file_is_inspected_once(monkeypatch):
    """Each query is a round trip on a shared file system."""
    for number in range(300):
        write(f"set/{number}.txt")
    queried = Counter()

    def counted(query):
        def call(path, **options):
            queried[str(path).endswith(".txt")] += 1
            return query(path, **options)

        return call

    monkeypatch.setattr(os, "stat", counted(os.stat))
    monkeypatch.setattr(os, "lstat", counted(os.lstat))
    run("set")
    assert queried[True] == 300
