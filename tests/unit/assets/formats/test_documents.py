"""Tests of reading documents from users' files: formats, encodings, malformed records and field selection."""

from __future__ import annotations

import bz2
import csv
import gzip
import io
import json
import lzma
import random
import re
import tarfile
import zipfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pytest
from pyarrow import feather, parquet

from launcher.assets.formats import documents, records, text_decoding
from launcher.assets.formats.documents import DocumentReader, ReadOptions, split_chunks
from launcher.assets.formats.text_decoding import check_encoding
from launcher.common.errors import KitError, UsageError

SENTENCE = "Die Straße nach Köln: «Où est l'été ?»\n"


def read_documents(path: Path, **options: Any) -> tuple[list[str], list[str]]:
    """Return a file's documents and the reader's warnings."""
    reader = DocumentReader(path, ReadOptions(**options))
    texts = [""]
    for chunk, is_last in reader.chunks():
        texts[-1] += chunk
        if is_last:
            texts.append("")
    assert texts.pop() == "", "the last chunk must end its document"
    return texts, list(reader.warnings())


def read_error(path: Path, **options: Any) -> str:
    with pytest.raises(KitError) as caught:
        read_documents(path, **options)
    assert "\n" not in str(caught.value)
    return str(caught.value).replace(str(path), path.name)


# -- formats -----------------------------------------------------------------------------------

ZSTD = partial(pyarrow.compress, codec="zstd", asbytes=True)
ROWS = [{"id": 1, "text": 'One, "two"; three'}, {"id": 2, "text": SENTENCE}]
JSON_LINES = "".join(f"{json.dumps(row)}\n" for row in ROWS).encode()
CSV_TEMPLATE = 'id{0}text\r\n1{0}"One, ""two""; three"\r\n\r\n{0}\r\n2{0}"{1}"\r\n'


def write_arrow_stream(path: Path, table: Any) -> None:
    with path.open("wb") as file, pyarrow.ipc.new_stream(file, table.schema) as stream:
        stream.write_table(table)


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl", JSON_LINES),
        ("A.NDJSON", b"\n" + JSON_LINES.replace(b"\n", b"\r\n\r\n")),
        ("a.jsonl.gz", gzip.compress(JSON_LINES)),
        ("a.jsonl.gz", JSON_LINES),  # A browser has already decompressed this file.
        ("a.json.bz2", bz2.compress(JSON_LINES)),
        ("a.xz", lzma.compress(JSON_LINES)),
        ("a.jsonl.zst", ZSTD(JSON_LINES[:50]) + ZSTD(JSON_LINES[50:])),  # pzstd writes several frames.
        ("corpus", JSON_LINES),
        ("part-00000", b"\xef\xbb\xbf\r\n" + JSON_LINES),
        ("a.json", JSON_LINES),
        ("a.json", json.dumps(ROWS).encode()),
        ("a.json", json.dumps(ROWS, indent=2, ensure_ascii=False).encode()),
        ("a.json", "\n".join(json.dumps(row, indent=2) for row in ROWS).encode()),
        ("a.json", json.dumps([row["text"] for row in ROWS]).encode()),
        ("a.csv", CSV_TEMPLATE.format(",", SENTENCE).encode()),
        ("a.csv", CSV_TEMPLATE.format(";", SENTENCE).encode("utf-8-sig")),
        ("a.csv", CSV_TEMPLATE.format(", ", SENTENCE).replace("text", "Text").encode()),
        ("a.csv", b"sep=;\r\n" + CSV_TEMPLATE.format(";", SENTENCE).encode()),
        ("a.tsv.gz", gzip.compress(CSV_TEMPLATE.format("\t", SENTENCE).encode())),
    ],
)
def test_documents_are_identical_in_every_json_and_csv_format(tmp_path: Path, name: str, content: bytes) -> None:
    (tmp_path / name).write_bytes(content)
    assert read_documents(tmp_path / name) == ([row["text"] for row in ROWS], [])


@pytest.mark.parametrize(
    ("name", "write"),
    [
        ("a.parquet", lambda path, table: parquet.write_table(table, path)),
        ("a.arrow", write_arrow_stream),
        ("a.feather", lambda path, table: feather.write_feather(table, path)),
    ],
)
def test_documents_are_read_from_parquet_arrow_and_feather(
    tmp_path: Path, name: str, write: Callable[[Path, Any], None]
) -> None:
    rows = [*ROWS, {"id": 3, "text": None}]
    write(tmp_path / name, pyarrow.Table.from_pylist(rows))
    texts, warnings = read_documents(tmp_path / name)
    assert texts == [row["text"] for row in ROWS]
    assert warnings[0].endswith('skipped 1 of 3 records. First problem: row 3 has no value in "text"')
    assert f'{name} has no column "body"; found id, text. Select the text field' in read_error(
        tmp_path / name, field="body"
    )


def test_plain_text_file_is_one_document_unless_it_is_empty(tmp_path: Path) -> None:
    plain = tmp_path / "a.TXT"
    plain.write_bytes(b"one\r\ntwo\r\n\r\n")
    assert read_documents(plain)[0] == ["one\ntwo\n\n"]
    plain.write_bytes(b"")
    assert read_documents(plain)[0] == []


def test_field_option_selects_text_field_and_missing_field_is_reported(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"id": 1, "content": "one"}\n')
    assert read_documents(file, field="content")[0] == ["one"]
    assert (
        read_error(file)
        == 'a.jsonl: line 1 has no field "text"; found id, content. Select the text field with --field NAME'
    )


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "parquet"])
def test_document_reader_joins_text_field_and_extra_fields_into_one_document(tmp_path: Path, suffix: str) -> None:
    rows = [
        {"title": "One", "body": "first"},
        {"title": "nan", "body": "second"},
        {"title": "Three", "body": None},
        {"title": None, "body": ""},
    ]
    path = tmp_path / f"a.{suffix}"
    if suffix == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(rows), path)
    elif suffix == "jsonl":
        path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    else:
        path.write_text("title,body\nOne,first\nnan,second\nThree,\n,\n")

    texts, warnings = read_documents(path, field="title", extra_fields=("body", "more"))
    assert texts == ["One\n\nfirst", "second", "Three"]
    assert any(note.endswith("no record has text in more") for note in warnings)
    assert read_documents(path, field="gone", extra_fields=("body",))[0] == ["first", "second"]
    assert read_documents(path, field="body", extra_fields=("title",))[0][0] == "first\n\nOne"
    assert '"gone"' in read_error(path, field="gone", extra_fields=("lost",))


def test_split_chunks_cuts_text_losslessly_within_size_limit_and_prefers_spaces_or_punctuation(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(documents, "MAX_CHUNK_CHARS", 40)
    text = "some words of a text, and more of them " * 5 + "A" * 90 + "他说。你好" * 20
    chunks = list(split_chunks(text[start : start + 7] for start in range(0, len(text), 7)))
    assert "".join(chunk for chunk, _ in chunks) == text
    assert [is_last for _, is_last in chunks] == [False] * (len(chunks) - 1) + [True]
    assert max(len(chunk) for chunk, _ in chunks) <= 40
    assert chunks[0][0] == "some words of a text, and more of them", "the next chunk starts with the space"
    assert chunks[-2][0][-1] == "说", "the next chunk starts with the full stop"


# -- malformed input ---------------------------------------------------------------------------


def test_document_longer_than_read_block_is_read_completely(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(documents, "BLOCK_CHARS", 7)
    rows = [*ROWS, {"id": 3, "text": SENTENCE * 30, "more": [1]}, {"id": 4, "text": "half \ud83d" + "x" * 99}]
    (tmp_path / "a.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))

    expected = [str(row["text"]).replace("\ud83d", "?") for row in rows]
    assert read_documents(tmp_path / "a.jsonl") == (expected, [])

    parquet.write_table(pyarrow.table({"text": [*expected * 9, None]}), tmp_path / "a.parquet")
    texts, warnings = read_documents(tmp_path / "a.parquet")
    assert texts == expected * 9
    assert "First problem: row 37 has no value" in warnings[0]


def test_malformed_json_records_are_skipped_and_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    malformed = ['{"text": "cut off', '{"text": null}', '{"text": ""}', "[1]", '{"text": 5}', '{"other": 5}']
    file.write_text("\n".join(['{"text": "good"}'] * 4000 + malformed + ['{"text": "half \\ud83d"}']))
    texts, warnings = read_documents(file)
    assert texts == ["good"] * 4000 + ["half ?"]
    assert warnings == [
        f'{file}: skipped 6 of 4,007 records. First problem: line 4,001 is not valid JSON: {{"text": "cut off'
    ]


@pytest.mark.parametrize("word", ["nan", "None", " NaN\\n", "NULL", "<NA>", "undefined"])
def test_placeholder_documents_such_as_nan_are_skipped_and_counted(tmp_path: Path, word: str) -> None:
    values = ["One: nan and None are words.", word, "NA", "no"]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(f'{{"text": "{text}"}}\n' for text in values) + '{"text": NaN}\n{"text": " "}\n')
    texts, warnings = read_documents(file)
    assert texts == [values[0], "NA", "no"]
    assert "skipped 3 of 6 records. First problem: line 2 contains only" in warnings[0]
    file = tmp_path / "a.txt"
    file.write_text("One.|nan|Two.|")
    texts, warnings = read_documents(file, separator="|")
    assert texts == ["One.", "Two."]
    assert "skipped 1 of 3 records. First problem: document 2 contains only nan, a placeholder" in warnings[0]


def test_line_endings_are_normalized_in_every_document_format(tmp_path: Path) -> None:
    lines = "One,\r\ntwo.\r\n\r\nThree.\rFour."
    (tmp_path / "a.txt").write_bytes(lines.encode())
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": lines}))
    (tmp_path / "escaped.jsonl").write_text(json.dumps({"text": lines.replace("\r", "\\r").replace("\n", "\\n")}))
    (tmp_path / "a.csv").write_bytes(f'id,text\r\n1,"{lines}"\r\n'.encode())
    parquet.write_table(pyarrow.table({"text": [lines]}), tmp_path / "a.parquet")
    for name in ("a.txt", "a.jsonl", "a.csv", "a.parquet", "escaped.jsonl"):
        assert read_documents(tmp_path / name, unescape=name == "escaped.jsonl") == (
            ["One,\ntwo.\n\nThree.\nFour."],
            [],
        ), name


def test_nul_padding_is_stripped_from_records(tmp_path):
    (tmp_path / "a.csv").write_bytes(b'id,text\n1,"One.\0\0\0\0"\n2\0,Two.\0\n')
    (tmp_path / "a.jsonl").write_text('{"text": "One.\\u0000\\u0000"}\n{"text": "Two."}\n')
    for name in ("a.csv", "a.jsonl"):
        assert read_documents(tmp_path / name) == (["One.", "Two."], []), name


def test_malformed_first_json_line_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(records, "BLOCK_CHARS", 99)
    file = tmp_path / "a.jsonl"
    for malformed in ('{"text": "cut off', '{"id": 12', '{"text": "A "quote"."}'):
        file.write_text("\n".join([malformed] + ['{"text": "good"}'] * 20))
        assert read_documents(file)[0] == ["good"] * 20


def test_document_file_is_rejected_if_its_first_records_are_mostly_invalid(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    file.write_text('{"content": "one"}\n' * 2000 + '{"text": "one"}\n' * 9000)
    assert 'a.jsonl: line 1 has no field "text"; found content' in read_error(file)
    file = tmp_path / "a.csv"
    file.write_text("text,id\n" + "Hello, you,1\n" * 3 + "Hello,1\n")
    assert "a.csv: line 2 has 3 columns, expected 2" in read_error(file)


def test_single_column_csv_keeps_commas_semicolons_and_tabs_as_text(tmp_path: Path) -> None:
    for name in "a.tsv", "a.csv":
        (tmp_path / name).write_text('text\nHello, you\n"One; two"\n2 + 2\t4\n')
        assert read_documents(tmp_path / name) == (["Hello, you", "One; two", "2 + 2\t4"], [])


@pytest.mark.parametrize("delimiter", ",;\t|")
def test_csv_cells_keep_their_indentation_brackets_and_backslashes(tmp_path, delimiter):
    texts = ["    return 1", '["red", "green"]', "['a', 'b']", "[]", "NA", "0012", "C:\\new\\", 'say(\\"a\\")', "text"]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as stream:
        csv.writer(stream, delimiter=delimiter).writerows([["id, name", "text"], *enumerate(texts)])
    assert read_documents(file) == (texts, [])


@pytest.mark.parametrize(("delimiter", "last"), [(",", []), ("\t", ['"Cut o'])])
def test_cut_off_csv_row_changes_no_other(tmp_path, delimiter, last):
    file = tmp_path / "a.csv"
    file.write_text(("id,text\n" + '1,"He said ""no""."\n' * 30 + '2,"Cut o').replace(",", delimiter))
    assert read_documents(file)[0] == ['He said "no".'] * 30 + last


def test_tables_that_the_csv_module_wrote_are_read_unchanged(tmp_path):
    rng = random.Random(0)
    pieces = ["text", "a", "7", " ", ",", ";", "|", '"', "\n", "\\", ", text, "]
    file = tmp_path / "a.csv"
    for _ in range(300):
        names = rng.sample(["text", "id", "note"], 3) if rng.random() < 0.5 else rng.sample(["text", "id"], 2)
        rows = [[f"x{''.join(rng.choices(pieces, k=6))}" for _ in names] for _ in range(rng.randint(1, 5))]
        with file.open("w", newline="") as stream:
            csv.writer(stream, delimiter=rng.choice(",;\t|")).writerows([names, *rows])
        assert read_documents(file) == ([row[names.index("text")] for row in rows], []), file.read_text()


def test_stray_quotes_in_unquoted_tsv_lose_no_text(tmp_path: Path) -> None:
    texts = ["one"] * 9 + ['"To be or not', "two", 'to be"', '"No," he said.', "three", '"Is that', "four"]
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n" + "".join(f"{number}\t{text}\n" for number, text in enumerate(texts)))
    assert read_documents(file) == (texts, [])

    quoted = ["if a:\n\treturn", "One\ntwo", "Prices\nbread\t3\nmilk\t2"]
    file.write_text("id\ttext\n" + "".join(f'{number}\t"{text}"\n' for number, text in enumerate(quoted)))
    assert "a.tsv has two readings: lines 2 to 3 are either one quoted text or 2 rows" in read_error(file)

    quoted.insert(0, quoted.pop(1))  # This text shows that the file uses quoting.
    file.write_text("id\ttext\n" + "".join(f'{number}\t"{text}"\n' for number, text in enumerate(quoted)))
    assert read_documents(file) == (quoted, [])


@pytest.mark.parametrize("start", ["", "1,", "1\t"])
@pytest.mark.parametrize("count", [40, 400])
def test_unclosed_csv_quote_does_not_swallow_later_rows(tmp_path, start, count):
    texts = ["one"] * count + ['"To be'] + ["two"] * 9
    file = tmp_path / "a.csv"
    file.write_text("\n".join([f"{start}text".replace("1", "id"), *(f"{start}{text}" for text in texts)]))
    actual, warnings = read_documents(file)
    if "\t" in start:
        assert (actual, warnings) == (texts, [])
    else:
        assert actual == ["one"] * count + ["two"] * 9
        assert f"skipped 1 of {count + 10} records. First problem: line {count + 2} is not valid CSV" in warnings[0]


def test_truncated_json_array_is_rejected_with_line_number(tmp_path: Path) -> None:
    file = tmp_path / "a.json"
    file.write_text('[\n{"text": "one"},\n{"text": "tw')
    assert (
        """a.json is not valid JSON from line 3 onward: '{"text": "tw'. Check whether the file is truncated"""
        in read_error(file)
    )
    file.write_text('[\n"one"]\n"two"]')
    assert "a.json is not valid JSON from line 3 onward: ']'" in read_error(file)


@pytest.mark.parametrize("compress", [gzip.compress, bz2.compress, lzma.compress, ZSTD])
def test_corrupt_compressed_document_file_is_rejected_with_its_file_name(
    tmp_path: Path, compress: Callable[[bytes], bytes]
) -> None:
    file = tmp_path / "a.jsonl"
    compressed = compress(JSON_LINES * 99)
    for content in (compressed[:-9], compressed + b"other" + compressed):
        file.write_bytes(content)
        assert read_error(file).startswith("a.jsonl is corrupt (")


# -- file type detection -----------------------------------------------------------------------


def zip_archive(name: str) -> bytes:
    buffer = io.BytesIO()
    with zipfile.ZipFile(buffer, "w") as archive:
        archive.writestr(name, "text")
    return buffer.getvalue()


def tar_archive() -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as archive:
        archive.addfile(tarfile.TarInfo("a.txt"))
    return buffer.getvalue()


@pytest.mark.parametrize(
    ("name", "content", "message"),
    [
        ("a.txt", b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n", "git lfs pull"),
        ("a.parquet", b"version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 5\n", "git lfs pull"),
        ("a.txt", zip_archive("[Content_Types].xml"), "an archive or an office document"),
        ("a.txt.gz", gzip.compress(tar_archive()), "an archive"),
        ("a.jsonl", b"7z\xbc\xaf\x27\x1c\0\4", "an archive"),
        ("a.json", b"\n<!DOCTYPE html>\n<html><title>Sign in</title></html>", "a web page"),
        ("a.csv", b'<?xml version="1.0"?>\n<Error><Code>AccessDenied</Code></Error>', "a server error response"),
        ("a.txt", b"404: Not Found", "a server error response"),
        ("a.json", b'{"error": "Invalid credentials"}', "a server error response"),
        ("a.txt", b"%PDF-1.7\n%\xe2\xe3", "a document"),
        ("a", b"SQLite format 3\0", "a database"),
        ("a.xml.bz2", bz2.compress(b'<mediawiki xml:lang="en">\n<page>'), "a wiki dump"),
        ("a.bin", np.arange(4000, dtype="<u2").tobytes(), "not valid UTF-8"),
        ("a.txt", np.arange(90_000, 99_000, dtype="<u4").tobytes(), "not valid UTF-8"),
        ("a.safetensors", b"\x38\0\0\0\0\0\0\0{", "binary data"),
        ("a.warc.gz", gzip.compress(b"WARC/1.0\r\nWARC-Type: response\r\n"), "a web archive"),
    ],
)
def test_non_text_file_is_rejected_with_its_detected_type(
    tmp_path: Path, name: str, content: bytes, message: str
) -> None:
    (tmp_path / name).write_bytes(content)
    assert message in read_error(tmp_path / name)


def test_text_that_resembles_file_signature_is_accepted(tmp_path: Path) -> None:
    for text in (
        "Not Found in the archive: a story",
        "ORCHARDS\n",
        "PAR1 is a receptor.",
        "." * 256 + "mustard",
        "-- MySQL tips\nTake a dump first.",
        "Files of Git LFS begin with\nversion https://git-lfs",
    ):
        for name in "a.txt", "a":
            (tmp_path / name).write_text(text)
            assert read_documents(tmp_path / name) == ([text], [])


def test_html_document_is_accepted_only_with_html_extension(tmp_path: Path) -> None:
    page = "<!DOCTYPE html>\n<html><head><title>404 Not Found</title></head></html>"
    for name in ("a.html", "A.HTM"):
        (tmp_path / name).write_text(page)
        assert read_documents(tmp_path / name)[0] == [page]
    (tmp_path / "a.txt").write_text(page)
    assert "a.txt is a web page, possibly a server error page" in read_error(tmp_path / "a.txt")


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.jsonl.gz", gzip.compress(b"") + gzip.compress(JSON_LINES[:9]) + gzip.compress(JSON_LINES[9:])),
        ("a.jsonl.gz", gzip.compress(gzip.compress(JSON_LINES))),
        ("a.jsonl.gz", gzip.compress(JSON_LINES[:9]) + bytes(4) + gzip.compress(JSON_LINES[9:])),
        ("a.jsonl.bz2", bz2.compress(JSON_LINES[:9]) + bytes(4) + bz2.compress(JSON_LINES[9:])),
        ("a.jsonl.xz", lzma.compress(JSON_LINES[:9]) + bytes(99_999) + lzma.compress(JSON_LINES[9:]) + bytes(4)),
        ("a.lzma", lzma.compress(JSON_LINES, lzma.FORMAT_ALONE)),
        ("a.lz4", pyarrow.compress(JSON_LINES, codec="lz4", asbytes=True)),
        ("a.zst", b"\x50\x2a\x4d\x18\1\0\0\0." + ZSTD(JSON_LINES)),  # pzstd may write such a frame first
    ],
)
def test_multi_member_padded_doubly_compressed_lzma_and_lz4_document_files_are_read(
    tmp_path: Path, name: str, content: bytes
) -> None:
    (tmp_path / name).write_bytes(content)
    assert read_documents(tmp_path / name)[0] == [row["text"] for row in ROWS]


def test_zstd_file_with_oversized_window_is_rejected_with_advice(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl.zst"
    file.write_bytes(b"\x28\xb5\x2f\xfd\x00\xa8" + (15 << 3 | 1).to_bytes(3, "little") + b"x" * 15)
    assert "decompress it first (`zstd -d --long=31" in read_error(file)


def test_parquet_is_detected_by_magic_bytes_if_the_extension_is_unknown(tmp_path: Path) -> None:
    table = io.BytesIO()
    parquet.write_table(pyarrow.Table.from_pylist(ROWS), table)
    for name, content in (
        ("part-0", table.getvalue()),
        ("a.parquet.gz", gzip.compress(table.getvalue())),
        ("a.parquet.zst", ZSTD(table.getvalue())),
    ):
        (tmp_path / name).write_bytes(content)
        assert read_documents(tmp_path / name)[0] == [row["text"] for row in ROWS]


# -- the output of other programs --------------------------------------------------------------


def test_json_records_on_same_line_are_read_and_truncated_ones_are_skipped(tmp_path: Path) -> None:
    """This happens if two programs wrote to the file, or if files without a final newline were concatenated."""
    good = [f'{{"text": "{number}"}}' for number in range(9)]
    file = tmp_path / "a.jsonl"
    file.write_text(f"{good[0]}{good[1]}\n{good[2]}\n{good[3]} {good[4]},{good[5]}\n")
    assert read_documents(file) == ([*"012345"], [])

    file.write_text(f'{good[0]}\n{{"text": "cut o{good[3]}\n{good[1]}\n{good[2]}{{"text": "cut')
    texts, warnings = read_documents(file)
    assert texts == [*"012"]
    assert 'skipped 2 of 5 records. First problem: line 2 is not valid JSON: {"text": "cut o' in warnings[0]


@pytest.mark.parametrize("indent", [None, 2])
def test_concatenated_json_arrays_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indent: int | None) -> None:
    monkeypatch.setattr(records, "BLOCK_CHARS", 9)
    file = tmp_path / "a.json"
    file.write_text(f"{json.dumps(ROWS, indent=indent)}\n" * 3)
    assert read_documents(file) == ([row["text"] for row in ROWS] * 3, [])
    file.write_text(f"{json.dumps(['one', 'two'], indent=indent)}\n" * 2)
    assert read_documents(file) == (["one", "two"] * 2, [])


@pytest.mark.parametrize(
    ("name", "content"),
    [
        ("a.json", '{"id": {"0": 1, "1": 2}, "text": {"0": "one", "1": "two"}}'),
        ("a.json", '{"0": {"id": 1, "text": "one"}, "1": {"id": 2, "text": "two"}}'),
        ("a.json", '{"columns": ["id", "text"], "index": [0], "data": [[1, "one"]]}'),
        ("a.jsonl", "{'text': 'one'}\n{'text': 'two'}"),
        ("a.jsonl", "1. One\n2. Two"),
        ("part-0", '{"content": "one"}\n'),
    ],
)
def test_other_layouts_of_records_are_rejected(tmp_path, name, content):
    (tmp_path / name).write_text(content)
    assert read_error(tmp_path / name).startswith(f"{name}: line 1 ")


def test_json_inside_a_string_is_text_and_has_no_fields(tmp_path):
    file = tmp_path / "a.jsonl"
    chat = json.dumps([{"content": "one"}])
    file.write_text(json.dumps({"messages": chat}))
    assert read_documents(file, field="messages") == ([chat], [])
    assert 'has no field "messages.content"; found messages' in read_error(file, field="messages.content")


def test_unescape_option_decodes_backslash_escapes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`mysql --batch`, PostgreSQL's `COPY` and jq's `@tsv` write such escapes."""
    monkeypatch.setattr(documents, "BLOCK_CHARS", 5)
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n1\tOne.\\n\\tTwo \\\\n, Z\\u00fcrich \\ud83d\\ude42, \\d\\\n")
    assert read_documents(file, unescape=True) == (["One.\n\tTwo \\n, Zürich 🙂, \\d\\"], [])
    assert read_documents(file)[0][0].startswith("One.\\n\\tTwo")


@pytest.mark.parametrize("parts", [["What is 2+2? ", "Four", "And 3+3?", "Six"], ["The", "ferry", "leaves"]])
def test_each_part_of_a_list_gets_its_own_line(tmp_path, parts):
    file = tmp_path / "a.jsonl"
    file.write_text(json.dumps({"text": parts, "messages": [{"content": part} for part in parts]}))
    for field in "text", "messages.content":
        assert read_documents(file, field=field) == (["\n".join(parts)], [])


@pytest.mark.parametrize("field", ["messages.content", "messages.content.text"])
def test_chat_content_is_read_from_strings_and_lists_of_parts(tmp_path: Path, field: str) -> None:
    """Many chat APIs accept either a string or a list of parts as content."""
    image = {"type": "image_url", "image_url": {"url": "a.png"}}
    contents = [
        "You are kind.",
        [{"type": "text", "text": "When"}, {"type": "text", "text": "does it leave?"}, image],
        [image],
        None,
        "At seven.",
    ]
    chat = [{"role": "user", "content": content} for content in contents] + [{"role": "assistant", "tool_calls": [1]}]
    (tmp_path / "a.jsonl").write_text(json.dumps({"messages": chat}))
    assert read_documents(tmp_path / "a.jsonl", field=field) == (["You are kind.\nWhen\ndoes it leave?\nAt seven."], [])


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
        f'id,text\n1,"{FERRY}"\n\ufeffid,text\n2,{DOOR}\n',
        f'Export of id, text, and more\nid,text\n1,"{FERRY}"\n2,{DOOR}\n',
        f'Reviews, spring 2024\nid,text\n1,"{FERRY}"\n2,{DOOR}\n',
        f"\ufeff\r\nid;text\r\n;\r\n1;{FERRY}\r\n\r\n2;{DOOR}\r\n;\r\n",
        f"Reviews\n\ntext\n{FERRY}\n{DOOR}\n",
    ],
    ids=[
        "empty cells too many", "each row ends with a semicolon", "the names end with one", "title and date",
        "the same without a blank", "title in cells", "spaces and a quoted name", "two joined files",
        "the field in a title", "title with two cells",
        "empty rows", "title above one column",
    ],
)  # fmt: skip
def test_csv_with_title_lines_trailing_delimiters_or_other_irregular_layout_is_read(tmp_path, content):
    (tmp_path / "a.csv").write_text(content)
    texts, warnings = read_documents(tmp_path / "a.csv")
    assert texts == [FERRY, DOOR]
    has_title = content.startswith(("Reviews", "Export"))
    assert ["ignored the title above the header in line" in warning for warning in warnings] == [True] * has_title


def test_csv_row_with_missing_trailing_cells_is_read_unless_it_lacks_the_text_cell(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_text(f"id,text,comment\n1,One.,good\n2,Two.\n3\n4,{FERRY}\n")
    texts, warnings = read_documents(file)
    assert texts == ["One.", "Two.", "The ferry leaves"]
    assert "line 4 has 1 columns, expected 3" in warnings[0]


@pytest.mark.parametrize("name", ["a.txt", "a.md", "a"])
@pytest.mark.parametrize(
    "text",
    [
        "Title, text, and notes\nRoses, we know, are red\nViolets, I think, are blue\n",
        '{"text": {{ value }}}\n',
        "\n a",
    ],
)
def test_plain_text_that_resembles_records_is_one_document(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert read_documents(tmp_path / name) == ([text], [])


def test_json_lines_that_are_named_like_plain_text_are_rejected_and_both_renames_work(tmp_path):
    file = tmp_path / "a.txt"
    file.write_bytes(JSON_LINES)
    assert "Rename it to .jsonl to read its records, or to .md" in read_error(file)
    assert read_documents(file.rename(tmp_path / "a.md"))[0] == [JSON_LINES.decode()]
    assert len(read_documents((tmp_path / "a.md").rename(tmp_path / "a.jsonl"))[0]) == 2


@pytest.mark.parametrize(
    "rows",
    [
        "user,text,Hello\nbot,text,Bye\n",
        "1,text,Hello\n2,image,Bye\n",
        "a,image,One\nb,image,Two\nc,text,Three\nd,image,Four\n",
    ],
)
def test_csv_data_cell_equal_to_field_name_is_not_mistaken_for_header(tmp_path, rows):
    (tmp_path / "a.csv").write_text(f"role,type,content\n{rows}")
    assert 'a.csv has two possible headers: line 1 ("role,type,content") and line' in read_error(tmp_path / "a.csv")
    assert len(read_documents(tmp_path / "a.csv", field="content")[0]) == rows.count("\n")


def test_csv_without_header_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    for first in ("The ferry leaves at nine.", "1,The ferry,en"):
        file.write_text(f"{first}\n{first}\n")
        assert f'a.csv has no header with one column "text". It starts with "{first}", "{first}". ' in read_error(file)


def test_error_for_a_missing_column_shows_the_header_below_a_title(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("Export of 2026\n\nid,body\n1,One\n2,Two\n")
    assert 'It starts with "Export of 2026", "id,body", "1,One". Select' in read_error(tmp_path / "a.csv")


# -- records that would be dropped or learned as text ------------------------------------------

RECORDS = [{"id": number, "type": "news", "body": f"Number {number} opens.", "text": "no"} for number in range(9)]
RECORD_LINES = "".join(f"{json.dumps(record)}\n" for record in RECORDS)


@pytest.mark.parametrize(
    ("name", "content", "advice"),
    [
        ("a.json?download=true", '["one", "two"]', "Rename it to .json "),
        ("a.csv.1", "id,other\n1,One\n", "Rename it to .csv "),
        ("a.tsv.ab", "1\tOne\n", "Rename it to .tsv "),
        ("a.txt", RECORD_LINES, "Rename it to .jsonl "),
        ("a.txt", json.dumps(RECORDS), "Rename it to .json "),
        ("download", json.dumps(RECORDS * 999, indent=1), "Rename it to .json "),
        ("download", json.dumps({"data": RECORDS * 999}, indent=1), "Rename it to .json "),
        ("part-ab", RECORD_LINES[9:], "split -n l/8"),
        ("part-ab.txt", RECORD_LINES[9:], "split -n l/8"),
        ("part-ab", "x" * 99_999 + RECORD_LINES[9:], "split -n l/8"),
        ("a.txt", "id\tcontent\n1\tOne\n", "Rename it to .tsv "),
        ("a.tab", "id;content\r\n1;One\r\n", "Rename it to .csv "),
    ],
    ids=lambda value: value[:20],
)
def test_records_are_not_read_as_plain_text_except_in_a_repair(tmp_path, name, content, advice):
    (tmp_path / name).write_text(content)
    assert advice in read_error(tmp_path / name, field="content")
    text = content.replace("\r", "")
    assert read_documents(tmp_path / name, field="content", is_repair=True)[0] == [text]
    assert read_documents((tmp_path / name).rename(tmp_path / "a.md"))[0] == [text]


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("a.json.in", '{\n"version": @VERSION@\n}'),
        ("a.ipynb", '{\n"cells": []\n}'),
        ("a.txt", 'The server returns:\n{"ok": true}\n'),
        ("a.txt", "[1] A footnote.\n"),
        ("a.txt", "text\nOne\nTwo\n"),
    ],
)
def test_text_that_contains_json_or_the_name_of_the_field_is_read(tmp_path, name, text):
    (tmp_path / name).write_text(text)
    assert read_documents(tmp_path / name) == ([text], [])


def test_file_is_rejected_if_many_records_lack_the_field_and_a_second_field_reads_them(tmp_path):
    file = tmp_path / "a.jsonl"
    file.write_text('{"text": "one"}\n' * 94 + '{"content": "two"}\n' * 6)
    assert '6 of 100 records would be dropped, because line 95 has no field "text"; found content' in read_error(file)
    assert len(read_documents(file, extra_fields=("content",))[0]) == 100
    assert len(read_documents(file, is_repair=True)[0]) == 94


@pytest.mark.parametrize(
    ("other", "count"),
    [('{"content": "two"}', 5), ('{"text": null}', 60), ('{"text": ""}', 60), ("null", 60), ('{"text": "cut', 10)],
)
@pytest.mark.parametrize("fields", [{}, {"field": "title", "extra_fields": ("text",)}])
def test_null_cut_off_and_a_few_other_records_are_only_counted(tmp_path, other, count, fields):
    file = tmp_path / "a.jsonl"
    file.write_text('{"text": "one"}\n' * (100 - count) + f"{other}\n" * count)
    assert f"skipped {count} of 100 records" in read_documents(file, **fields)[1][0]


def test_field_is_not_ignored_for_lines_that_are_lists_or_strings(tmp_path):
    file = tmp_path / "a.jsonl"
    file.write_text(json.dumps(RECORDS))
    for field in "body", "text":
        assert "line 1 is a list of records. If the file is one JSON array, rename" in read_error(file, field=field)
    assert len(read_documents(file.rename(tmp_path / "a.json"), field="body")[0]) == len(RECORDS)
    file.write_text('"one"\n["two"]\n')
    assert 'line 1 is not a JSON object, so it has no field "body"' in read_error(file, field="body")


@pytest.mark.parametrize("depth", [400, 900, 100_000])
@pytest.mark.parametrize("name", ["a.jsonl", "a.json"])
def test_deeply_nested_record_is_rejected(tmp_path, name, depth):
    (tmp_path / name).write_text('{"text": ' + "[" * depth + "1" + "]" * depth + "}")
    assert "line 1" in read_error(tmp_path / name)


def test_syntax_error_in_a_json_array_is_reported_without_reading_the_rest():
    blocks = iter(['[\n{"text": "one"},\n{"text"\n"two"},\n' + '{"text": "more"},\n' * 9, "unread"])
    with pytest.raises(UsageError, match=r"a.json, line 4: not valid JSON at '\"two.*Expecting ':'"):
        list(records.parse_json_stream(blocks, Path("a.json")))
    assert list(blocks) == ["unread"]


def test_json_array_is_read_wherever_its_blocks_end():
    values = [{"text": "é🙂\n" * 9, "n": [-1.5e-10, True, False, None, float("-inf")], "o": {}}] * 2
    content = json.dumps(values, indent=20)
    for cut in range(1, len(content)):
        blocks = iter([content[:cut], content[cut:]])
        assert [value for _, value in records.parse_json_stream(blocks, Path())] == values


# -- nested fields -----------------------------------------------------------------------------

NESTED_ROWS = [
    {"id": 1, "data": {"text": "one"}, "chat": [{"role": "a", "says": "Hello."}, {"role": "b", "says": "Bye."}]},
    {"id": 2, "data": {"text": "two"}, "chat": [{"role": "a", "says": "Why?"}]},
]


@pytest.mark.parametrize("suffix", ["jsonl", "json", "parquet"])
def test_dotted_field_option_selects_nested_text_in_json_and_parquet(tmp_path: Path, suffix: str) -> None:
    file = tmp_path / f"a.{suffix}"
    if suffix == "parquet":
        parquet.write_table(pyarrow.Table.from_pylist(NESTED_ROWS), file)
    else:
        file.write_text("\n".join(map(json.dumps, NESTED_ROWS)) if suffix == "jsonl" else json.dumps(NESTED_ROWS))
    assert read_documents(file, field="data.text")[0] == ["one", "two"]
    assert read_documents(file, field="chat.says")[0] == ["Hello.\nBye.", "Why?"]
    assert "found data.text, id, chat.role, chat.says. Select the" in read_error(file)


def test_list_of_sentences_is_joined_into_one_document(tmp_path: Path) -> None:
    rows = [["One.", "Two."], ["Three.\n", "Four.\n"], [["Five."], ["Six."]], []]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(f"{json.dumps({'text': row})}\n" for row in rows))
    texts, warnings = read_documents(file)
    assert texts == ["One.\nTwo.", "Three.\nFour.\n", "Five.\nSix."]
    assert 'line 4 has no value in "text"' in warnings[0]

    file.write_text('["One.", "Two."]\n["Three."]\n')
    assert read_documents(file)[0] == ["One.\nTwo.", "Three."]


@pytest.mark.parametrize("block", [text_decoding.BLOCK_CHARS, 40, 50, 60])
def test_json_file_with_single_object_yields_one_document_per_item_of_selected_list(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, block: int
) -> None:
    monkeypatch.setattr(records, "BLOCK_CHARS", block)  # The object may be longer than a block.
    file = tmp_path / "a.json"
    for indent in (None, 2):
        file.write_text(json.dumps({"version": 1, "data": ROWS}, indent=indent))
        assert read_documents(file, field="data.text")[0] == [row["text"] for row in ROWS]
        file.write_text(json.dumps({"text": ["one", "two"]}, indent=indent))
        assert read_documents(file)[0] == ["one\ntwo"]
        file.write_text(json.dumps({"all": {"data": ROWS}}, indent=indent))
        assert len(read_documents(file, field="all.data.text")[0]) == 2


@pytest.mark.parametrize(
    "content",
    [
        '{"text": "a\tb\x01"}\n{"text": "c", "score": NaN}\n',
        '{"text": "a\tb\x01"},\n{"text": "c"},\n',
        '{"text": "a\tb\x01"}{"text": "c"}',
        '{"text": "a\tb\x01"}\n\ufeff{"text": "c"}\n',  # two files that were joined
    ],
)
def test_json_lines_with_control_characters_nan_trailing_commas_or_bom_are_accepted(
    tmp_path: Path, content: str
) -> None:
    (tmp_path / "a.jsonl").write_text(content)
    assert read_documents(tmp_path / "a.jsonl") == (["a\tb\x01", "c"], [])


def test_document_reader_suggests_likely_document_separator_and_splits_on_it_if_given(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(documents, "BLOCK_CHARS", 7)
    stories = [f"Story {number}.\nThe river runs." for number in range(20)]
    plain, lines = tmp_path / "a.txt", tmp_path / "a.jsonl"
    for separator in ("<|endoftext|>", "</s>", "====="):
        plain.write_text(f"\n{separator}\n".join(stories))
        unsplit, warnings = read_documents(plain)
        assert len(unsplit) == 1
        assert f"{separator} occurs 19 times in the input" in warnings[0]
        assert read_documents(plain, separator=separator) == (stories, [])

    lines.write_text("\n".join(json.dumps({"text": f"{story}<|end|>"}) for story in stories))
    assert "<|end|> occurs 20 times" in read_documents(lines)[1][0]
    assert read_documents(lines, separator="<|end|>") == (stories, [])
    reader = DocumentReader(lines, special_tokens={"<|end|>"})
    assert list(reader.chunks())
    assert list(reader.warnings()) == [], "a special token of the tokenizer needs no warning"


# -- encodings ---------------------------------------------------------------------------------


def samples(text):
    record = json.dumps({"text": text}, ensure_ascii=False)
    return {"a.txt": text, "a": record, "a.jsonl": record, "a.json": f"[{record}]", "a.csv": f'text\n"{text}"'}


@pytest.mark.parametrize("encoding", ["", "utf-8", "utf-16-le"])
def test_byte_order_mark_is_not_part_of_the_text(tmp_path, encoding):
    for name, content in samples(SENTENCE).items():
        (tmp_path / name).write_text(f"\ufeff{content}", encoding=encoding or "utf-8")
        assert read_documents(tmp_path / name, encoding=encoding) == ([SENTENCE], [])


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
def test_other_encodings_than_utf8_require_the_encoding_option(tmp_path, encoding):
    for name, content in samples(SENTENCE).items():
        (tmp_path / name).write_text(content, encoding=encoding)
        assert re.match(rf"{name}, line [12]: not valid UTF-8.*--encoding", read_error(tmp_path / name))
        assert re.search("--encoding.*iconv -f.*iconv -c", read_error(tmp_path / name)), "-c deletes all accents"
        assert read_documents(tmp_path / name, encoding=encoding) == ([SENTENCE], [])


@pytest.mark.parametrize("compress", [bytes, gzip.compress])
@pytest.mark.parametrize(
    ("damage", "message"),
    [(b"\xe9 a\n", "not valid UTF-8"), (b"\xc3", "not valid UTF-8"), (b"\0\n", "a NUL character")],
    ids=["bad byte", "cut character", "NUL"],
)
def test_one_damaged_byte_rejects_its_file_with_the_line(tmp_path, compress, damage, message):
    (tmp_path / "a.txt").write_bytes(compress(SENTENCE.encode() * 5000 + damage))
    assert read_error(tmp_path / "a.txt").startswith(f"a.txt, line 5,001: {message}")


def test_utf16_without_its_byte_order_mark_is_rejected_unless_the_byte_order_is_given(tmp_path):
    (tmp_path / "a.txt").write_text("one", encoding="utf-16-le")
    assert "--encoding utf-16-le" in read_error(tmp_path / "a.txt")
    assert "line 1: not valid utf-16" in read_error(tmp_path / "a.txt", encoding="utf-16")


def test_unknown_encoding_option_is_rejected() -> None:
    with pytest.raises(UsageError, match="unknown --encoding cp9"):
        check_encoding("cp9")
    check_encoding("")
