"""Documents of files as people have them: formats, encodings, odd records, names."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import pprint
import tarfile
import zipfile
from collections.abc import Callable
from datetime import UTC, datetime
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from pyarrow import feather, parquet

from launcher.common.errors import KitError, UsageError
from launcher.data.assets import csv_rows, documents, text_decoding
from launcher.data.assets.documents import DocumentReader, ReadOptions, split_chunks
from launcher.data.assets.text_decoding import check_encoding

SENTENCE = "Die Straße nach Köln: «Où est l'été ?»\n"


def read(path: Path, **how: Any) -> tuple[list[str], list[str]]:
    """The documents of a file, and what is said about it."""
    found = DocumentReader(path, ReadOptions(**how))
    whole = [""]
    for piece, ends in found.chunks():
        whole[-1] += piece
        if ends:
            whole.append("")
    assert whole.pop() == "", "the last document ends"
    return whole, list(found.warnings())


def refusal(path: Path, **how: Any) -> str:
    with pytest.raises(KitError) as caught:
        read(path, **how)
    assert "\n" not in str(caught.value)
    return str(caught.value).replace(str(path), path.name)


# -- formats -----------------------------------------------------------------------------------

ZSTD = partial(pyarrow.compress, codec="zstd", asbytes=True)
ROWS = [{"id": 1, "text": 'One, "two"; three'}, {"id": 2, "text": SENTENCE}]
LINES = "".join(f"{json.dumps(row)}\n" for row in ROWS).encode()
CSV = 'id{0}text\r\n1{0}"One, ""two""; three"\r\n\r\n{0}\r\n2{0}"{1}"\r\n'


def arrow_stream(path: Path, table: Any) -> None:
    with path.open("wb") as file, pyarrow.ipc.new_stream(file, table.schema) as stream:
        stream.write_table(table)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", LINES),
        ("A.NDJSON", b"\n" + LINES.replace(b"\n", b"\r\n\r\n")),
        ("a.jsonl.gz", gzip.compress(LINES)),
        ("a.jsonl.gz", LINES),  # a browser has unpacked it
        ("a.json.bz2", bz2.compress(LINES)),
        ("a.xz", lzma.compress(LINES)),
        ("a.jsonl.zst", ZSTD(LINES[:50]) + ZSTD(LINES[50:])),  # as pzstd writes it
        ("corpus", LINES),
        ("corpus.txt", LINES),
        ("corpus.txt", CSV.format("\t", SENTENCE).encode()),
        ("a.json", json.dumps(ROWS).encode()),
        ("a.json", json.dumps(ROWS, indent=2, ensure_ascii=False).encode()),
        ("a.json", "\n".join(json.dumps(row, indent=2) for row in ROWS).encode()),
        ("a.json", json.dumps([row["text"] for row in ROWS]).encode()),
        ("a.csv", CSV.format(",", SENTENCE).encode()),
        ("a.csv", CSV.format(";", SENTENCE).encode("utf-8-sig")),
        ("a.csv", CSV.format(", ", SENTENCE).replace("text", "Text").encode()),
        ("a.csv", b"sep=;\r\n" + CSV.format(";", SENTENCE).encode()),
        ("a.tsv.gz", gzip.compress(CSV.format("\t", SENTENCE).encode("utf-16"))),
    ],
)
def test_texts_are_the_same_in_every_format(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name) == ([row["text"] for row in ROWS], [])


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.parquet", lambda path, table: parquet.write_table(table, path)),
        ("a.arrow", arrow_stream),
        ("a.feather", lambda path, table: feather.write_feather(table, path)),
    ],
)
def test_texts_are_read_from_tables_of_arrow(tmp_path: Path, name: str, write: Callable[[Path, Any], None]) -> None:
    rows = [*ROWS, {"id": 3, "text": None}]
    write(tmp_path / name, pyarrow.Table.from_pylist(rows))
    found, notes = read(tmp_path / name)
    assert found == [row["text"] for row in ROWS]
    assert notes[0].endswith('skipped 1 of 3 records. First problem: row 3 has no value in "text"')
    assert f'{name} has no column "body"; found id, text. Select the text field' in refusal(
        tmp_path / name, field="body"
    )


def test_a_file_of_plain_text_is_one_document(tmp_path: Path) -> None:
    plain = tmp_path / "a.TXT"
    plain.write_bytes(b"one\r\ntwo\r\n\r\n")
    assert read(plain)[0] == ["one\ntwo\n\n"]
    plain.write_bytes(b"")
    assert read(plain)[0] == []


def test_the_text_may_be_in_another_field(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"id": 1, "content": "one"}\n')
    assert read(file, field="content")[0] == ["one"]
    assert (
        refusal(file)
        == 'a.jsonl: line 1 has no field "text"; found id, content. Select the text field with --field NAME'
    )


@pytest.mark.parametrize("ending", ["jsonl", "csv", "txt", "parquet"])
def test_a_text_may_stand_in_several_fields(tmp_path: Path, ending: str) -> None:
    rows = [
        {"title": "One", "body": "first"},
        {"title": "nan", "body": "second"},
        {"title": "Three", "body": None},
        {"title": None, "body": ""},
    ]
    path = tmp_path / f"a.{ending}"
    if ending == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif ending == "jsonl":
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    else:
        path.write_text("title,body\nOne,first\nnan,second\nThree,\n,\n")

    texts, notes = read(path, field="title", extra_fields=("body", "more"))
    assert texts == ["One\n\nfirst", "second", "Three"]
    assert any(note.endswith("no record has text in more") for note in notes)
    assert read(path, field="gone", extra_fields=("body",))[0] == ["first", "second"]
    assert read(path, field="body", extra_fields=("title",))[0][0] == "first\n\nOne"
    if ending != "txt":  # that may be plain text
        assert '"gone"' in refusal(path, field="gone", extra_fields=("lost",))


def test_a_long_text_is_cut_between_words(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 40)
    text = "some words of a text, and more of them " * 5 + "A" * 90 + "他说。你好" * 20
    found = list(split_chunks(text[start : start + 7] for start in range(0, len(text), 7)))
    assert "".join(piece for piece, _ in found) == text
    assert [ends for _, ends in found] == [False] * (len(found) - 1) + [True]
    assert max(len(piece) for piece, _ in found) <= 40
    assert found[0][0] == "some words of a text, and more of them", "the next piece begins with the space"
    assert found[-2][0][-1] == "说", "the next piece begins with the stop"


# -- what is odd -------------------------------------------------------------------------------


def test_a_long_record_is_read_in_parts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "BLOCK_CHARS", 7)
    rows = [*ROWS, {"id": 3, "text": SENTENCE * 30, "more": [1]}, {"id": 4, "text": "half \ud83d" + "x" * 99}]
    (tmp_path / "a.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    found = [str(row["text"]).replace("\ud83d", "?") for row in rows]
    assert read(tmp_path / "a.jsonl") == (found, [])

    parquet.write_table(pyarrow.table({"text": [*found * 9, None]}), tmp_path / "a.parquet")
    whole, notes = read(tmp_path / "a.parquet")
    assert whole == found * 9
    assert "First problem: row 37 has no value" in notes[0]


def test_odd_records_are_left_out_and_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    odd = ['{"text": "cut off', '{"text": null}', '{"text": ""}', "[1]", '{"text": 5}', '{"other": 5}']
    file.write_text("\n".join(['{"text": "good"}'] * 4000 + odd + ['{"text": "half \\ud83d"}']))
    found, notes = read(file)
    assert found == ["good"] * 4000 + ["half ?"]
    assert notes == [
        f'{file}: skipped 6 of 4,007 records. First problem: line 4,001 is not valid JSON: {{"text": "cut off'
    ]


@pytest.mark.parametrize("word", ["nan", "None", " NaN\\n", "NULL", "<NA>", "undefined"])
def test_a_word_for_a_missing_text_is_left_out_and_counted(tmp_path: Path, word: str) -> None:
    records = ["One: nan and None are words.", word, "NA", "no"]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(f'{{"text": "{text}"}}\n' for text in records) + '{"text": NaN}\n{"text": " "}\n')
    texts, notes = read(file)
    assert texts == [records[0], "NA", "no"]
    assert "skipped 3 of 6 records. First problem: line 2 contains only" in notes[0]
    file = tmp_path / "a.txt"
    file.write_text("One.|nan|Two.|")
    texts, notes = read(file, separator="|")
    assert texts == ["One.", "Two."]
    assert "skipped 1 of 3 records. First problem: document 2 contains only nan, a placeholder" in notes[0]


def test_a_text_is_the_same_with_the_line_ends_of_windows(tmp_path: Path) -> None:
    lines = "One,\r\ntwo.\r\n\r\nThree.\rFour."
    (tmp_path / "a.txt").write_bytes(lines.encode())
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": lines}))
    (tmp_path / "escaped.jsonl").write_text(json.dumps({"text": lines.replace("\r", "\\r").replace("\n", "\\n")}))
    (tmp_path / "a.csv").write_bytes(f'id,text\r\n1,"{lines}"\r\n'.encode())
    parquet.write_table(pyarrow.table({"text": [lines]}), tmp_path / "a.parquet")
    for name in ("a.txt", "a.jsonl", "a.csv", "a.parquet", "escaped.jsonl"):
        assert read(tmp_path / name, unescape=name == "escaped.jsonl") == (["One,\ntwo.\n\nThree.\nFour."], []), name


def test_texts_may_be_filled_up_with_nul(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b'id,text\0\0\n1,"One.\0\0\0\0"\n2\0,Two.\0\n')
    (tmp_path / "a.jsonl").write_text('{"text": "One.\\u0000\\u0000"}\n{"text": "Two."}\n' + 9000 * "\0")
    for name in ("a.csv", "a.jsonl"):
        assert read(tmp_path / name) == (["One.", "Two."], []), name


def test_a_broken_first_line_is_left_out(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 99)
    file = tmp_path / "a.jsonl"
    for odd in ('{"text": "cut off', '{"id": 12', '{"text": "A "quote"."}'):
        file.write_text("\n".join([odd] + ['{"text": "good"}'] * 20))
        assert read(file)[0] == ["good"] * 20


def test_a_file_without_texts_is_refused_soon(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"content": "one"}\n' * 2000 + '{"text": "one"}\n' * 9000)
    assert 'a.jsonl: line 1 has no field "text"; found content' in refusal(file)
    file = tmp_path / "a.csv"
    file.write_text("text,id\n" + "Hello, you,1\n" * 3 + "Hello,1\n")
    assert "a.csv: line 2 has 3 columns, expected 2" in refusal(file)


def test_a_table_of_one_column_may_have_any_sign_in_it(tmp_path: Path) -> None:
    for name in "a.tsv", "a.csv":
        (tmp_path / name).write_text('text\nHello, you\n"One; two"\n2 + 2\t4\n')
        assert read(tmp_path / name) == (["Hello, you", "One; two", "2 + 2\t4"], [])


def test_a_list_of_words_in_a_table_is_a_text(tmp_path: Path) -> None:
    """pandas writes lists as Python prints them, and arrays of numpy without commas."""
    words = ["It's", "said:", '"No"', "0."]
    cells = [str(words), json.dumps(words), str(np.array(words * 9)), "['One.', 'Two words.']"]
    texts = ["[1, 2]", "[Music] Hello [Music]", "['a'] and ['b']", "['a', 1]"]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as stream:
        csv.writer(stream).writerows([["id", "tokens"], *enumerate(cells + texts), [9, "[]"]])

    sentence = " ".join(words)
    found, said = read(file, field="tokens")
    assert found == [sentence, sentence, " ".join(words * 9), "One.\nTwo words.", *texts]
    assert 'has no value in "tokens"' in said[0]


def test_a_quote_in_a_table_without_quoting_loses_no_text(tmp_path: Path) -> None:
    texts = ["one"] * 9 + ['"To be or not', "two", 'to be"', '"No," he said.', "three", '"Is that', "four"]
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n" + "".join(f"{number}\t{text}\n" for number, text in enumerate(texts)))
    assert read(file) == (texts, [])

    quoted = ["if a:\n\treturn", "One\ntwo", "Prices\nbread\t3\nmilk\t2"]
    file.write_text("id\ttext\n" + "".join(f'{number}\t"{text}"\n' for number, text in enumerate(quoted)))
    assert read(file) == (quoted, [])


@pytest.mark.parametrize("block", [text_decoding.BLOCK_CHARS, 100])
@pytest.mark.parametrize("start", ["", "1,", "1\t"])
def test_a_quote_that_nothing_closes_takes_no_row_with_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: str, block: int
) -> None:
    """Also if it comes after the beginning, which shows how the table is written."""
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", block)
    monkeypatch.setattr(csv_rows, "BLOCK_CHARS", block)
    texts = ["one"] * 40 + ['"To be'] + ["two"] * 9
    file = tmp_path / "a.csv"
    file.write_text("\n".join([f"{start}text".replace("1", "id"), *(f"{start}{text}" for text in texts)]))
    assert read(file) == (texts, [])


def test_an_array_that_is_cut_off_is_named(tmp_path: Path) -> None:
    file = tmp_path / "a.json"
    file.write_text('[\n{"text": "one"},\n{"text": "tw')
    assert (
        """a.json is not valid JSON from line 3 onward: '{"text": "tw'. Check whether the file is truncated"""
        in refusal(file)
    )
    file.write_text('[\n"one"]\n"two"]')
    assert "a.json is not valid JSON from line 3 onward: ']'" in refusal(file)


@pytest.mark.parametrize("packed", [gzip.compress, bz2.compress, lzma.compress, ZSTD])
def test_a_damaged_file_is_named(tmp_path: Path, packed: Callable[[bytes], bytes]) -> None:
    file = tmp_path / "a.jsonl"
    whole = packed(LINES * 99)
    for content in (whole[:-9], whole + b"other" + whole):
        file.write_bytes(content)
        assert refusal(file).startswith("a.jsonl is corrupt (")


# -- what a file is ----------------------------------------------------------------------------


def zipped(name: str) -> bytes:
    packed = io.BytesIO()
    with zipfile.ZipFile(packed, "w") as archive:
        archive.writestr(name, "text")
    return packed.getvalue()


def tarred() -> bytes:
    packed = io.BytesIO()
    with tarfile.open(fileobj=packed, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("a.txt"))
    return packed.getvalue()


@pytest.mark.parametrize(
    ("name", "content", "says"),
    [
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n", "git lfs pull"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n", "git lfs pull"),
        ("a.txt", zipped("[Content_Types].xml"), "an archive or an office document"),
        ("a.txt.gz", gzip.compress(tarred()), "an archive"),
        ("a.jsonl", b"7z\xbc\xaf\x27\x1c\0\4", "an archive"),
        ("a.json", b"\n<!DOCTYPE html>\n<html><title>Sign in</title></html>", "a web page"),
        ("a.csv", b'<?xml version="1.0"?>\n<Error><Code>AccessDenied</Code></Error>', "a server error response"),
        ("a.txt", b"404: Not Found", "a server error response"),
        ("a.json", b'{"error": "Invalid credentials"}', "a server error response"),
        ("a.txt", b"%PDF-1.7\n%\xe2\xe3", "a document"),
        ("a", b"SQLite format 3\0", "a database"),
        ("a.xml.bz2", bz2.compress(b'<mediawiki xml:lang="en">\n<page>'), "a wiki dump"),
        ("a.bin", np.arange(4000, dtype="<u2").tobytes(), "binary data (such as tokens)"),
        ("a.txt", np.arange(90_000, 99_000, dtype="<u4").tobytes(), "binary data (such as tokens)"),
        ("a.safetensors", b"\x38\0\0\0\0\0\0\0{", "binary data"),
        ("a.warc.gz", gzip.compress(b"WARC/1.0\r\nWARC-Type: response\r\n"), "a web archive"),
    ],
)
def test_a_file_that_holds_no_texts_is_refused(tmp_path: Path, name: str, content: bytes, says: str) -> None:
    (tmp_path / name).write_bytes(content)
    assert says in refusal(tmp_path / name)


def test_a_text_about_such_files_is_a_text(tmp_path: Path) -> None:
    for text in (
        "Not Found in the archive: a story",
        "ORCHARDS\n",
        "Files of Git LFS begin with\nversion https://git-lfs",
    ):
        (tmp_path / "a.txt").write_text(text)
        assert read(tmp_path / "a.txt") == ([text], [])


def test_a_web_page_is_read_if_it_is_called_one(tmp_path: Path) -> None:
    page = "<!DOCTYPE html>\n<html><head><title>404 Not Found</title></head></html>"
    for name in ("a.html", "A.HTM"):
        (tmp_path / name).write_text(page)
        assert read(tmp_path / name)[0] == [page]
    (tmp_path / "a.txt").write_text(page)
    assert "a.txt is a web page, possibly a server error page" in refusal(tmp_path / "a.txt")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl.gz", gzip.compress(b"") + gzip.compress(LINES[:9]) + gzip.compress(LINES[9:])),
        ("a.jsonl.gz", gzip.compress(gzip.compress(LINES))),
        ("a.jsonl.gz", gzip.compress(LINES[:9]) + bytes(4) + gzip.compress(LINES[9:])),
        ("a.jsonl.bz2", bz2.compress(LINES[:9]) + bytes(4) + bz2.compress(LINES[9:])),
        ("a.jsonl.xz", lzma.compress(LINES[:9]) + bytes(99_999) + lzma.compress(LINES[9:]) + bytes(4)),
        ("a.lzma", lzma.compress(LINES, lzma.FORMAT_ALONE)),
        ("a.lz4", pyarrow.compress(LINES, codec="lz4", asbytes=True)),
        ("a.zst", b"\x50\x2a\x4d\x18\1\0\0\0." + ZSTD(LINES)),  # pzstd may write such a frame first
    ],
)
def test_files_may_be_packed_in_odd_ways(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    assert read(tmp_path / name)[0] == [row["text"] for row in ROWS]


def test_a_window_that_is_too_large_is_named(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl.zst"
    file.write_bytes(b"\x28\xb5\x2f\xfd\x00\xa8" + (15 << 3 | 1).to_bytes(3, "little") + b"x" * 15)
    assert "decompress it first (`zstd -d --long=31" in refusal(file)


def test_a_table_is_known_by_its_first_bytes(tmp_path: Path) -> None:
    table = io.BytesIO()
    parquet.write_table(pyarrow.Table.from_pylist(ROWS), table)
    for name, content in (
        ("part-0", table.getvalue()),
        ("a.json", table.getvalue()),
        ("a.parquet.gz", gzip.compress(table.getvalue())),
        ("a.parquet.zst", ZSTD(table.getvalue())),
    ):
        (tmp_path / name).write_bytes(content)
        assert read(tmp_path / name)[0] == [row["text"] for row in ROWS]


# -- as other programs write them --------------------------------------------------------------


def test_records_that_share_a_line_are_read(tmp_path: Path) -> None:
    """Two programs wrote, or files were joined whose last line had no end."""
    good = [f'{{"text": "{number}"}}' for number in range(9)]
    file = tmp_path / "a.jsonl"
    file.write_text(f"{good[0]}{good[1]}\n{good[2]}\n{good[3]} {good[4]},{good[5]}\n")
    assert read(file) == ([*"012345"], [])

    file.write_text(f'{good[0]}\n{{"text": "cut o{good[3]}\n{good[1]}\n{good[2]}{{"text": "cut')
    found, notes = read(file)
    assert found == [*"012"]
    assert 'skipped 2 of 5 records. First problem: line 2 is not valid JSON: {"text": "cut o' in notes[0]

    file.write_text('{"text": "one",}\n{"text": ["two", ], }\n' + '{"text": "' + "," * 99 + "}" * 99)
    assert read(file)[0] == ["one", "two"]


@pytest.mark.parametrize("indent", [None, 2])
def test_arrays_may_be_joined(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indent: int | None) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 9)
    file = tmp_path / "a.json"
    file.write_text(f"{json.dumps(ROWS, indent=indent)}\n" * 3)
    assert read(file) == ([row["text"] for row in ROWS] * 3, [])
    file.write_text(f"{json.dumps(['one', 'two'], indent=2)}\n" * 2)
    assert read(file) == (["one", "two"] * 2, [])


@pytest.mark.parametrize(
    "table",
    [
        {"id": {"0": 1, "1": 2}, "text": {"0": "one", "1": "two"}},
        {"0": {"id": 1, "text": "one"}, "1": {"id": 2, "text": "two"}},
        {"columns": ["id", "text"], "index": [0, 1], "data": [[1, "one"], [2, "two"]]},
        {"0": "one", "1": "two"},
    ],
    ids=["columns", "index", "split", "series"],
)
def test_tables_of_pandas_are_read(tmp_path: Path, table: dict[str, Any]) -> None:
    file = tmp_path / "a.json"
    file.write_text(json.dumps(table))
    assert read(file) == (["one", "two"], [])

    file.write_text('{"columns": ["text"], "index": [], "data": [["one", 2], 3]}')
    assert 'has no field "text"; found columns, index, data' in refusal(file)


@pytest.mark.parametrize("field", ["text", "Body.text", "data.text"])
def test_records_may_stand_under_names(tmp_path: Path, field: str) -> None:
    outer, _, inner = field.rpartition(".")
    texts: Any = {f"doc-{name}": {inner: name} for name in ("one", "two", "three")}
    if outer == "Body":
        texts = {name: {"body": each} for name, each in texts.items()}
    elif outer:
        texts = {"version": 1, outer: texts}
    file = tmp_path / "a.json"
    for indent in (None, 2):
        file.write_text(json.dumps(texts, indent=indent))
        assert read(file, field=field) == (["one", "two", "three"], [])


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt", "a"])
def test_records_that_python_has_printed_are_read(tmp_path: Path, name: str) -> None:
    rows = [
        {"id": 1, "text": 'The baker\'s "door".\nTwo', "at": datetime.now(UTC), "x": None},
        {"id": 2, "text": "One"},
    ]
    texts = [row["text"] for row in rows]
    for content in ("\n".join(map(str, rows)), str(rows), pprint.pformat(rows), ",\n".join(map(str, rows))):
        (tmp_path / name).write_text(content)
        assert read(tmp_path / name) == (texts, [])


def test_json_in_json_is_read(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    lines = [*map(json.dumps, ROWS)]
    for _ in range(4):
        lines = [*map(json.dumps, lines)]
        file.write_text("\n".join(lines))
        assert read(file) == ([row["text"] for row in ROWS], [])
    for text in '"Hello," he said. "Bye."', '"Hello."', r'"C:\new"':
        file.write_text(f"{json.dumps(text)}\n{json.dumps({'text': text})}")
        assert read(file)[0] == [text, text]
    file.write_text(json.dumps('{"width": 5}'))
    assert read(file)[0] == ['{"width": 5}'], "a text about JSON"

    file.write_text("\n".join(json.dumps({"row": json.dumps(row)}) for row in ROWS))
    assert read(file, field="row.text")[0] == [row["text"] for row in ROWS]
    table = tmp_path / "a.csv"
    table.write_text('id,row\n1,"{""text"": ""one""}"\n')
    assert read(table, field="row.text")[0] == ["one"]


def test_characters_may_be_written_as_escapes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """As `mysql --batch`, `COPY` of PostgreSQL and `@tsv` of jq do."""
    monkeypatch.setattr(documents, "BLOCK_CHARS", 5)
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n1\tOne.\\n\\tTwo \\\\n, Z\\u00fcrich \\ud83d\\ude42, \\d\\\n")
    assert read(file, unescape=True) == (["One.\n\tTwo \\n, Zürich 🙂, \\d\\"], [])
    assert read(file)[0][0].startswith("One.\\n\\tTwo")


def test_a_list_of_words_is_one_line(tmp_path: Path) -> None:
    rows = [["The", "ferry", "leaves", "at", "nine."], ["Hello.", "Why?"], ["One.", "Two words."], ["我" * 50] * 2]
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    assert read(file)[0] == ["The ferry leaves at nine.", "Hello.\nWhy?", "One.\nTwo words.", "\n".join(rows[3])]
    file.write_text(json.dumps({"messages": [{"content": "Hi"}, {"content": "Hello"}]}))
    assert read(file, field="messages.content")[0] == ["Hi\nHello"], "each is a text"


@pytest.mark.parametrize("field", ["messages.content", "messages.content.text"])
def test_all_that_was_said_in_a_chat_is_read(tmp_path: Path, field: str) -> None:
    """Many APIs take a text, and a list of parts."""
    image = {"type": "image_url", "image_url": {"url": "a.png"}}
    said = [
        "You are kind.",
        [{"type": "text", "text": "When"}, {"type": "text", "text": "does it leave?"}, image],
        [image],
        None,
        "At seven.",
    ]
    chat = [{"role": "user", "content": each} for each in said] + [{"role": "assistant", "tool_calls": [1]}]
    (tmp_path / "a.jsonl").write_text(json.dumps({"messages": chat}))
    assert read(tmp_path / "a.jsonl", field=field) == (["You are kind.\nWhen\ndoes it leave?\nAt seven."], [])


def test_a_text_may_come_with_its_format(tmp_path: Path) -> None:
    """Telegram exports messages like this."""
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": ["See ", {"type": "link", "text": "example.org"}, ". Bye"]}))
    assert read(tmp_path / "a.jsonl") == (["See example.org. Bye"], [])


@pytest.mark.parametrize("kind", [json.dumps, repr, lambda chat: str(np.array(chat))], ids=["json", "python", "numpy"])
def test_a_chat_in_a_cell_of_a_table_has_fields(tmp_path: Path, kind: Callable[[object], str]) -> None:
    """pandas writes lists into CSV files as Python or numpy prints them."""
    chat = [{"role": "user", "content": "Is {a} {b}\nright?"}, {"role": "assistant", "content": 'It\'s "right".'}]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as out:
        csv.writer(out).writerows([["id", "messages"], [1, kind(chat)]])
    assert read(file, field="messages.content") == (['Is {a} {b}\nright?\nIt\'s "right".'], [])


@pytest.mark.parametrize("title", ["", "Report of May,\n\n", "sep=,\n"])
def test_a_quote_may_be_written_with_a_backslash(tmp_path: Path, title: str) -> None:
    """Spark and MySQL do."""
    texts = ["One, two", 'She said "yes", and left', 'Somebody said "no"', "C:\\new\\", 'a\n"b"', "last"]
    cells = [text.replace("\\", "\\\\").replace('"', r"\"") for text in texts]
    file = tmp_path / "a.csv"
    file.write_text(
        f"{title}id,text\n" + "".join(f'{number},"{cell}"\n' for number, cell in enumerate(cells)) + "9,\\N\n"
    )
    found, notes = read(file)
    assert found == texts
    assert "skipped 1 of 7 records. First problem: line" in notes[0]

    twice = [r"C:\new", 'say(\\"a\\")', "last\\"]
    file.write_text("text\n" + "".join('"{}"\n'.format(text.replace('"', '""')) for text in twice))
    assert read(file) == (twice, []), "here a backslash is one"


@pytest.mark.parametrize("delimiter", ["\t", ","])
def test_a_table_may_have_escapes_in_place_of_quotes(tmp_path: Path, delimiter: str) -> None:
    """`INTO OUTFILE` of MySQL writes that, and pandas with QUOTE_NONE."""
    texts = [f"One{delimiter} two", 'She said "yes".\nAnd left', "C:\\new\\", "last"]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as opened:
        table = csv.writer(opened, delimiter=delimiter, quoting=csv.QUOTE_NONE, escapechar="\\")
        table.writerows([("id", "text"), *enumerate(texts)])
    assert read(file) == (texts, [])


FERRY, DOOR = "The ferry leaves, as always.", "The door is open."


@pytest.mark.parametrize(
    "content",
    [
        f'id,text\n1,"{FERRY}",,\n2,{DOOR}\n',
        f"id;text\n1;{FERRY};\n2;{DOOR};\n",
        f"id;text;\n1;{FERRY}\n2;{DOOR}\n",
        f"Reviews, spring 2024\nExported on;2024-06-01\n\nid;text\n1;{FERRY}\n2;{DOOR}\n",
        f"Reviews, spring 2024\nExported on;2024-06-01\nid;text\n1;{FERRY}\n2;{DOOR}\n",
        f'Reviews,\nExported by,Anna\n,\n"id","text"\n1,"{FERRY}"\n2,{DOOR}\n',
        f'id, "text"\n1, "{FERRY}"\n2, {DOOR}\n',
        f'id,text\n1, "{FERRY}"\n2, "{DOOR}"\n',
        f'"id"\t"text"\n"1"\t1\t"{FERRY}"\n"2"\t2\t"{DOOR}"\n',
        f'"id" "text"\n"1" 1 "{FERRY}"\n"2" 2 "{DOOR}"\n',
        f'"text","rest"\n"a","{FERRY}",""\n"b","{DOOR}",5\n',
        f'"text"\n"1" "{FERRY}"\n"2" "{DOOR}"\n',
        f"id\ttext\n1\t1\t{FERRY}\n2\t2\t{DOOR}\n",
        f'id,text\n1,"{FERRY}"\nid,text\n2,{DOOR}\n',
    ],
    ids=[
        "empty cells too many", "each row ends with a semicolon", "the names end with one", "title and date",
        "the same without a blank", "title in cells", "spaces and a quoted name", "spaces in the rows only",
        "R with tabs", "R", "R with commas", "R, one column", "R without quotes", "two joined files",
    ],
)  # fmt: skip
def test_tables_are_read_as_programs_and_people_write_them(tmp_path: Path, content: str) -> None:
    for name in ("a.csv", "a.txt"):
        (tmp_path / name).write_text(content)
        assert read(tmp_path / name) == ([FERRY, DOOR], [])


def test_a_text_that_is_missing_in_r_is_left_out_and_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    for names in '"id" "text"', '"" "id" "text"':
        file.write_text(f'{names}\n"1" 5 "{DOOR}"\n"2" 6 NA\n')
        texts, notes = read(file)
        assert texts == [DOOR]
        assert 'skipped 1 of 2 records. First problem: line 3 has no value in "text"' in notes[0]
    file.write_text("id,text\n1,NA\n")
    assert read(file) == (["NA"], [])


def test_cells_that_are_left_out_at_the_end_lose_no_text(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_text(f"id,text,comment\n1,One.,good\n2,Two.\n3\n4,{FERRY}\n")
    texts, notes = read(file)
    assert texts == ["One.", "Two.", "The ferry leaves"]
    assert "line 4 has 1 columns, expected 3" in notes[0]


def test_a_table_may_have_any_name(tmp_path: Path) -> None:
    rows = "".join(f"{number},{DOOR}\n" for number in range(5))
    for name in ("a.txt", "a.dat", "a"):
        (tmp_path / name).write_text(f"id,text\n{rows}")
        assert read(tmp_path / name) == ([DOOR] * 5, [])

    for text in (
        "images, text, and audio\nare used, as said, in most\nbooks.\n",
        "Roses are red,\nViolets blue,\nSugar sweet,\n",
        "a," * 99_999,
    ):
        (tmp_path / "a.txt").write_text(text)
        assert read(tmp_path / "a.txt") == ([text], [])


def test_the_name_of_the_field_may_stand_in_a_cell(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("role,type,content\nuser,text,Hello\nbot,text,Bye\n")
    assert 'a.csv has no column "text"' in refusal(tmp_path / "a.csv")
    assert read(tmp_path / "a.csv", field="content")[0] == ["Hello", "Bye"]


def test_a_table_without_names_is_refused(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    for first in ("The ferry leaves at nine.", "1,The ferry,en"):
        file.write_text(f"{first}\n{first}\n")
        assert f'a.csv has no column "text". The first line must be a header, and is: {first}. If' in refusal(file)


# -- where the text stands ---------------------------------------------------------------------

DEEP = [
    {"id": 1, "data": {"text": "one"}, "chat": [{"role": "a", "says": "Hello."}, {"role": "b", "says": "Bye."}]},
    {"id": 2, "data": {"text": "two"}, "chat": [{"role": "a", "says": "Why?"}]},
]


@pytest.mark.parametrize("ending", ["jsonl", "json", "parquet"])
def test_a_text_may_be_a_field_in_a_field(tmp_path: Path, ending: str) -> None:
    file = tmp_path / f"a.{ending}"
    if ending == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(DEEP), file)
    else:
        file.write_text("\n".join(map(json.dumps, DEEP)) if ending == "jsonl" else json.dumps(DEEP))
    assert read(file, field="data.text")[0] == ["one", "two"]
    assert read(file, field="chat.says")[0] == ["Hello.\nBye.", "Why?"]
    assert "found data.text, id, chat.role, chat.says. Select the" in refusal(file)


def test_a_list_of_sentences_is_one_text(tmp_path: Path) -> None:
    rows = [["One.", "Two."], ["Three.\n", "Four.\n"], [["Five."], ["Six."]], []]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(f"{json.dumps({'text': row})}\n" for row in rows))
    found, notes = read(file)
    assert found == ["One.\nTwo.", "Three.\nFour.\n", "Five.\nSix."]
    assert 'line 4 has no value in "text"' in notes[0]

    file.write_text('["One.", "Two."]\n["Three."]\n')
    assert read(file)[0] == ["One.\nTwo.", "Three."]


@pytest.mark.parametrize("block", [text_decoding.BLOCK_CHARS, 40, 50, 60])
def test_a_json_file_may_be_one_object(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block: int) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", block)  # the object may be longer
    file = tmp_path / "a.json"
    for indent in (None, 2):
        file.write_text(json.dumps({"version": 1, "data": ROWS}, indent=indent))
        assert read(file, field="data.text")[0] == [row["text"] for row in ROWS]
        file.write_text(json.dumps({"text": ["one", "two"]}, indent=indent))
        assert read(file)[0] == ["one", "two"]


@pytest.mark.parametrize(
    "content",
    [
        '{"text": "a\tb\x01"}\n{"text": "c", "score": NaN}\n',
        '{"text": "a\tb\x01"},\n{"text": "c"},\n',
        '{"text": "a\tb\x01"}{"text": "c"}',
        '{"text": "a\tb\x01"}\n\ufeff{"text": "c"}\n',  # two files that were joined
    ],
)
def test_json_that_is_not_quite_right_is_read(tmp_path: Path, content: str) -> None:
    (tmp_path / "a.jsonl").write_text(content)
    assert read(tmp_path / "a.jsonl") == (["a\tb\x01", "c"], [])


def test_a_separator_is_named_and_can_be_used(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 7)
    stories = [f"Story {number}.\nThe river runs." for number in range(20)]
    plain, lines = tmp_path / "a.txt", tmp_path / "a.jsonl"
    for separator in ("<|endoftext|>", "</s>", "====="):
        plain.write_text(f"\n{separator}\n".join(stories))
        found, notes = read(plain)
        assert len(found) == 1
        assert f"{separator} occurs 19 times in the input" in notes[0]
        assert read(plain, separator=separator) == (stories, [])

    lines.write_text("\n".join(json.dumps({"text": f"{story}<|end|>"}) for story in stories))
    assert "<|end|> occurs 20 times" in read(lines)[1][0]
    assert read(lines, separator="<|end|>") == (stories, [])
    texts = DocumentReader(lines, special_tokens={"<|end|>"})
    assert list(texts.chunks())
    assert list(texts.warnings()) == [], "the tokenizer has it"


# -- encodings ---------------------------------------------------------------------------------


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_a_byte_order_mark_names_the_encoding(tmp_path: Path, encoding: str) -> None:
    for name, content in (("a.txt", SENTENCE), ("a.jsonl", json.dumps({"text": SENTENCE}, ensure_ascii=False))):
        (tmp_path / name).write_text(content, encoding=encoding)
        assert read(tmp_path / name) == ([SENTENCE], [])


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-16-be"])
def test_an_encoding_is_never_guessed(tmp_path: Path, encoding: str) -> None:
    record = json.dumps({"text": SENTENCE}, ensure_ascii=False)
    for name, content in (("a.txt", SENTENCE), ("a.jsonl", record), ("a.json", f"[{record}]")):
        (tmp_path / name).write_text(content, encoding=encoding)
        assert f"{name} is not UTF-8 (see line 1)" in refusal(tmp_path / name)
        assert read(tmp_path / name, encoding=encoding) == ([SENTENCE], [])


def test_some_damage_in_a_long_text_is_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    text = SENTENCE * 100
    file.write_bytes(text.encode() + b"bad: \xe9 \x00!\n" + text.encode())
    damaged = f"{text}bad: \N{REPLACEMENT CHARACTER} \N{REPLACEMENT CHARACTER}!\n{text}"
    said = f"{file}: replaced 2 invalid characters with \N{REPLACEMENT CHARACTER}, the first in line 101"
    assert read(file) == ([damaged], [said])
    file.write_bytes("Köln, caf".encode() + b"\xe9")
    assert read(file)[0] == ["Köln, caf\N{REPLACEMENT CHARACTER}"], "most of what is not ASCII is UTF-8"
    file.write_bytes(b"caf\xe9")
    assert read(file, encoding="utf-8")[0] == ["caf\N{REPLACEMENT CHARACTER}"], "the user is sure"


def test_an_unknown_encoding_is_refused() -> None:
    with pytest.raises(UsageError, match="unknown --encoding cp9"):
        check_encoding("cp9")
    check_encoding("")
