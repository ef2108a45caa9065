"""Tests of reading documents from users' files: formats, encodings, malformed records and field selection."""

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
from launcher.data.assets.formats import csv_rows, documents, text_decoding
from launcher.data.assets.formats.documents import DocumentReader, ReadOptions, split_chunks
from launcher.data.assets.formats.text_decoding import check_encoding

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
        ("corpus.txt", JSON_LINES),
        ("corpus.txt", CSV_TEMPLATE.format("\t", SENTENCE).encode()),
        ("a.json", json.dumps(ROWS).encode()),
        ("a.json", json.dumps(ROWS, indent=2, ensure_ascii=False).encode()),
        ("a.json", "\n".join(json.dumps(row, indent=2) for row in ROWS).encode()),
        ("a.json", json.dumps([row["text"] for row in ROWS]).encode()),
        ("a.csv", CSV_TEMPLATE.format(",", SENTENCE).encode()),
        ("a.csv", CSV_TEMPLATE.format(";", SENTENCE).encode("utf-8-sig")),
        ("a.csv", CSV_TEMPLATE.format(", ", SENTENCE).replace("text", "Text").encode()),
        ("a.csv", b"sep=;\r\n" + CSV_TEMPLATE.format(";", SENTENCE).encode()),
        ("a.tsv.gz", gzip.compress(CSV_TEMPLATE.format("\t", SENTENCE).encode("utf-16"))),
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


@pytest.mark.parametrize("suffix", ["jsonl", "csv", "txt", "parquet"])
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
    if suffix != "txt":  # A .txt file without these columns is read as plain text.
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
    records = ["One: nan and None are words.", word, "NA", "no"]
    file = tmp_path / "a.jsonl"
    file.write_text("".join(f'{{"text": "{text}"}}\n' for text in records) + '{"text": NaN}\n{"text": " "}\n')
    texts, warnings = read_documents(file)
    assert texts == [records[0], "NA", "no"]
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


def test_nul_padding_is_stripped_from_documents(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_bytes(b'id,text\0\0\n1,"One.\0\0\0\0"\n2\0,Two.\0\n')
    (tmp_path / "a.jsonl").write_text('{"text": "One.\\u0000\\u0000"}\n{"text": "Two."}\n' + 9000 * "\0")
    for name in ("a.csv", "a.jsonl"):
        assert read_documents(tmp_path / name) == (["One.", "Two."], []), name


def test_malformed_first_json_line_is_skipped(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 99)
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


def test_csv_cell_with_list_of_strings_is_joined_but_other_bracketed_text_is_unchanged(tmp_path: Path) -> None:
    """pandas writes lists as Python prints them, and arrays of numpy without commas."""
    words = ["It's", "said:", '"No"', "0."]
    cells = [str(words), json.dumps(words), str(np.array(words * 9)), "['One.', 'Two words.']"]
    texts = ["[1, 2]", "[Music] Hello [Music]", "['a'] and ['b']", "['a', 1]"]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as stream:
        csv.writer(stream).writerows([["id", "tokens"], *enumerate(cells + texts), [9, "[]"]])

    sentence = " ".join(words)
    actual, warnings = read_documents(file, field="tokens")
    assert actual == [sentence, sentence, " ".join(words * 9), "One.\nTwo words.", *texts]
    assert 'has no value in "tokens"' in warnings[0]


def test_stray_quotes_in_unquoted_tsv_lose_no_text(tmp_path: Path) -> None:
    texts = ["one"] * 9 + ['"To be or not', "two", 'to be"', '"No," he said.', "three", '"Is that', "four"]
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n" + "".join(f"{number}\t{text}\n" for number, text in enumerate(texts)))
    assert read_documents(file) == (texts, [])

    quoted = ["if a:\n\treturn", "One\ntwo", "Prices\nbread\t3\nmilk\t2"]
    file.write_text("id\ttext\n" + "".join(f'{number}\t"{text}"\n' for number, text in enumerate(quoted)))
    assert read_documents(file) == (quoted, [])


@pytest.mark.parametrize("block", [text_decoding.BLOCK_CHARS, 100])
@pytest.mark.parametrize("start", ["", "1,", "1\t"])
def test_unclosed_csv_quote_does_not_swallow_later_rows(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, start: str, block: int
) -> None:
    """This also holds if the quote comes after the rows from which the CSV dialect is detected."""
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", block)
    monkeypatch.setattr(csv_rows, "BLOCK_CHARS", block)
    texts = ["one"] * 40 + ['"To be'] + ["two"] * 9
    file = tmp_path / "a.csv"
    file.write_text("\n".join([f"{start}text".replace("1", "id"), *(f"{start}{text}" for text in texts)]))
    assert read_documents(file) == (texts, [])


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
        ("a.bin", np.arange(4000, dtype="<u2").tobytes(), "binary data (such as tokens)"),
        ("a.txt", np.arange(90_000, 99_000, dtype="<u4").tobytes(), "binary data (such as tokens)"),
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
        "Files of Git LFS begin with\nversion https://git-lfs",
    ):
        (tmp_path / "a.txt").write_text(text)
        assert read_documents(tmp_path / "a.txt") == ([text], [])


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


def test_parquet_is_detected_by_magic_bytes_regardless_of_name(tmp_path: Path) -> None:
    table = io.BytesIO()
    parquet.write_table(pyarrow.Table.from_pylist(ROWS), table)
    for name, content in (
        ("part-0", table.getvalue()),
        ("a.json", table.getvalue()),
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

    file.write_text('{"text": "one",}\n{"text": ["two", ], }\n' + '{"text": "' + "," * 99 + "}" * 99)
    assert read_documents(file)[0] == ["one", "two"]


@pytest.mark.parametrize("indent", [None, 2])
def test_concatenated_json_arrays_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, indent: int | None) -> None:
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 9)
    file = tmp_path / "a.json"
    file.write_text(f"{json.dumps(ROWS, indent=indent)}\n" * 3)
    assert read_documents(file) == ([row["text"] for row in ROWS] * 3, [])
    file.write_text(f"{json.dumps(['one', 'two'], indent=2)}\n" * 2)
    assert read_documents(file) == (["one", "two"] * 2, [])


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
def test_pandas_json_is_read_in_columns_index_split_and_series_layouts(tmp_path: Path, table: dict[str, Any]) -> None:
    file = tmp_path / "a.json"
    file.write_text(json.dumps(table))
    assert read_documents(file) == (["one", "two"], [])

    file.write_text('{"columns": ["text"], "index": [], "data": [["one", 2], 3]}')
    assert 'has no field "text"; found columns, index, data' in read_error(file)


@pytest.mark.parametrize("field", ["text", "Body.text", "data.text"])
def test_json_records_keyed_by_id_are_read(tmp_path: Path, field: str) -> None:
    outer, _, inner = field.rpartition(".")
    texts: Any = {f"doc-{name}": {inner: name} for name in ("one", "two", "three")}
    if outer == "Body":
        texts = {name: {"body": record} for name, record in texts.items()}
    elif outer:
        texts = {"version": 1, outer: texts}
    file = tmp_path / "a.json"
    for indent in (None, 2):
        file.write_text(json.dumps(texts, indent=indent))
        assert read_documents(file, field=field) == (["one", "two", "three"], [])


@pytest.mark.parametrize("name", ["a.jsonl", "a.json", "a.txt", "a"])
def test_records_printed_as_python_literals_are_read(tmp_path: Path, name: str) -> None:
    rows = [
        {"id": 1, "text": 'The baker\'s "door".\nTwo', "at": datetime.now(UTC), "x": None},
        {"id": 2, "text": "One"},
    ]
    texts = [row["text"] for row in rows]
    for content in ("\n".join(map(str, rows)), str(rows), pprint.pformat(rows), ",\n".join(map(str, rows))):
        (tmp_path / name).write_text(content)
        assert read_documents(tmp_path / name) == (texts, [])


def test_json_nested_in_strings_is_decoded_only_if_it_contains_the_text_field(tmp_path: Path) -> None:
    file = tmp_path / "a.jsonl"
    lines = [*map(json.dumps, ROWS)]
    for _ in range(4):
        lines = [*map(json.dumps, lines)]
        file.write_text("\n".join(lines))
        assert read_documents(file) == ([row["text"] for row in ROWS], [])
    for text in '"Hello," he said. "Bye."', '"Hello."', r'"C:\new"':
        file.write_text(f"{json.dumps(text)}\n{json.dumps({'text': text})}")
        assert read_documents(file)[0] == [text, text]
    file.write_text(json.dumps('{"width": 5}'))
    assert read_documents(file)[0] == ['{"width": 5}'], "JSON without the text field counts as the text itself"

    file.write_text("\n".join(json.dumps({"row": json.dumps(row)}) for row in ROWS))
    assert read_documents(file, field="row.text")[0] == [row["text"] for row in ROWS]
    table = tmp_path / "a.csv"
    table.write_text('id,row\n1,"{""text"": ""one""}"\n')
    assert read_documents(table, field="row.text")[0] == ["one"]


def test_unescape_option_decodes_backslash_escapes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`mysql --batch`, PostgreSQL's `COPY` and jq's `@tsv` write such escapes."""
    monkeypatch.setattr(documents, "BLOCK_CHARS", 5)
    file = tmp_path / "a.tsv"
    file.write_text("id\ttext\n1\tOne.\\n\\tTwo \\\\n, Z\\u00fcrich \\ud83d\\ude42, \\d\\\n")
    assert read_documents(file, unescape=True) == (["One.\n\tTwo \\n, Zürich 🙂, \\d\\"], [])
    assert read_documents(file)[0][0].startswith("One.\\n\\tTwo")


def test_json_list_of_words_is_joined_with_spaces_and_sentences_with_newlines(tmp_path: Path) -> None:
    rows = [["The", "ferry", "leaves", "at", "nine."], ["Hello.", "Why?"], ["One.", "Two words."], ["我" * 50] * 2]
    file = tmp_path / "a.jsonl"
    file.write_text("\n".join(map(json.dumps, rows)))
    assert read_documents(file)[0] == [
        "The ferry leaves at nine.",
        "Hello.\nWhy?",
        "One.\nTwo words.",
        "\n".join(rows[3]),
    ]
    file.write_text(json.dumps({"messages": [{"content": "Hi"}, {"content": "Hello"}]}))
    assert read_documents(file, field="messages.content")[0] == ["Hi\nHello"], (
        "separate messages are joined with newlines"
    )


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


def test_json_text_field_that_lists_strings_and_link_objects_is_joined_without_separators(tmp_path: Path) -> None:
    """Telegram exports messages like this."""
    (tmp_path / "a.jsonl").write_text(json.dumps({"text": ["See ", {"type": "link", "text": "example.org"}, ". Bye"]}))
    assert read_documents(tmp_path / "a.jsonl") == (["See example.org. Bye"], [])


@pytest.mark.parametrize(
    "serialize", [json.dumps, repr, lambda chat: str(np.array(chat))], ids=["json", "python", "numpy"]
)
def test_nested_field_is_read_from_chat_serialized_in_csv_cell(
    tmp_path: Path, serialize: Callable[[object], str]
) -> None:
    """pandas writes lists into CSV files as Python or numpy prints them."""
    chat = [{"role": "user", "content": "Is {a} {b}\nright?"}, {"role": "assistant", "content": 'It\'s "right".'}]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as out:
        csv.writer(out).writerows([["id", "messages"], [1, serialize(chat)]])
    assert read_documents(file, field="messages.content") == (['Is {a} {b}\nright?\nIt\'s "right".'], [])


@pytest.mark.parametrize("title", ["", "Report of May,\n\n", "sep=,\n"])
def test_csv_with_backslash_escaped_quotes_is_read(tmp_path: Path, title: str) -> None:
    """Spark and MySQL write CSV files like this."""
    texts = ["One, two", 'She said "yes", and left', 'Somebody said "no"', "C:\\new\\", 'a\n"b"', "last"]
    cells = [text.replace("\\", "\\\\").replace('"', r"\"") for text in texts]
    file = tmp_path / "a.csv"
    file.write_text(
        f"{title}id,text\n" + "".join(f'{number},"{cell}"\n' for number, cell in enumerate(cells)) + "9,\\N\n"
    )
    actual, warnings = read_documents(file)
    assert actual == texts
    assert "skipped 1 of 7 records. First problem: line" in warnings[0]

    literal_texts = [r"C:\new", 'say(\\"a\\")', "last\\"]
    file.write_text("text\n" + "".join('"{}"\n'.format(text.replace('"', '""')) for text in literal_texts))
    assert read_documents(file) == (literal_texts, []), "backslashes are literal if quotes are doubled"


@pytest.mark.parametrize("delimiter", ["\t", ","])
def test_csv_with_escapes_instead_of_quoting_is_read(tmp_path: Path, delimiter: str) -> None:
    """MySQL's `INTO OUTFILE` and pandas with QUOTE_NONE write this format."""
    texts = [f"One{delimiter} two", 'She said "yes".\nAnd left', "C:\\new\\", "last"]
    file = tmp_path / "a.csv"
    with file.open("w", newline="") as opened:
        table = csv.writer(opened, delimiter=delimiter, quoting=csv.QUOTE_NONE, escapechar="\\")
        table.writerows([("id", "text"), *enumerate(texts)])
    assert read_documents(file) == (texts, [])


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
def test_csv_with_title_lines_trailing_delimiters_or_other_irregular_layout_is_read(
    tmp_path: Path, content: str
) -> None:
    for name in ("a.csv", "a.txt"):
        (tmp_path / name).write_text(content)
        assert read_documents(tmp_path / name) == ([FERRY, DOOR], [])


def test_na_cell_is_skipped_in_table_written_by_r_language_but_kept_in_plain_csv(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    for names in '"id" "text"', '"" "id" "text"':
        file.write_text(f'{names}\n"1" 5 "{DOOR}"\n"2" 6 NA\n')
        texts, warnings = read_documents(file)
        assert texts == [DOOR]
        assert 'skipped 1 of 2 records. First problem: line 3 has no value in "text"' in warnings[0]
    file.write_text("id,text\n1,NA\n")
    assert read_documents(file) == (["NA"], [])


def test_csv_row_with_missing_trailing_cells_is_read_unless_it_lacks_the_text_cell(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    file.write_text(f"id,text,comment\n1,One.,good\n2,Two.\n3\n4,{FERRY}\n")
    texts, warnings = read_documents(file)
    assert texts == ["One.", "Two.", "The ferry leaves"]
    assert "line 4 has 1 columns, expected 3" in warnings[0]


def test_csv_is_detected_by_content_but_prose_with_commas_is_not(tmp_path: Path) -> None:
    rows = "".join(f"{number},{DOOR}\n" for number in range(5))
    for name in ("a.txt", "a.dat", "a"):
        (tmp_path / name).write_text(f"id,text\n{rows}")
        assert read_documents(tmp_path / name) == ([DOOR] * 5, [])

    for text in (
        "images, text, and audio\nare used, as said, in most\nbooks.\n",
        "Roses are red,\nViolets blue,\nSugar sweet,\n",
        "a," * 99_999,
    ):
        (tmp_path / "a.txt").write_text(text)
        assert read_documents(tmp_path / "a.txt") == ([text], [])


def test_csv_data_cell_equal_to_field_name_is_not_mistaken_for_header(tmp_path: Path) -> None:
    (tmp_path / "a.csv").write_text("role,type,content\nuser,text,Hello\nbot,text,Bye\n")
    assert 'a.csv has no column "text"' in read_error(tmp_path / "a.csv")
    assert read_documents(tmp_path / "a.csv", field="content")[0] == ["Hello", "Bye"]


def test_csv_without_header_is_rejected(tmp_path: Path) -> None:
    file = tmp_path / "a.csv"
    for first in ("The ferry leaves at nine.", "1,The ferry,en"):
        file.write_text(f"{first}\n{first}\n")
        assert f'a.csv has no column "text". The first line must be a header, and is: {first}. If' in read_error(file)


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
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", block)  # The object may be longer than a block.
    file = tmp_path / "a.json"
    for indent in (None, 2):
        file.write_text(json.dumps({"version": 1, "data": ROWS}, indent=indent))
        assert read_documents(file, field="data.text")[0] == [row["text"] for row in ROWS]
        file.write_text(json.dumps({"text": ["one", "two"]}, indent=indent))
        assert read_documents(file)[0] == ["one", "two"]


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
    monkeypatch.setattr(text_decoding, "BLOCK_CHARS", 7)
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


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-32"])
def test_byte_order_mark_determines_document_encoding(tmp_path: Path, encoding: str) -> None:
    for name, content in (("a.txt", SENTENCE), ("a.jsonl", json.dumps({"text": SENTENCE}, ensure_ascii=False))):
        (tmp_path / name).write_text(content, encoding=encoding)
        assert read_documents(tmp_path / name) == ([SENTENCE], [])


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16-le", "utf-16-be"])
def test_non_utf8_document_without_bom_requires_encoding_option(tmp_path: Path, encoding: str) -> None:
    record = json.dumps({"text": SENTENCE}, ensure_ascii=False)
    for name, content in (("a.txt", SENTENCE), ("a.jsonl", record), ("a.json", f"[{record}]")):
        (tmp_path / name).write_text(content, encoding=encoding)
        assert f"{name} is not UTF-8 (see line 1)" in read_error(tmp_path / name)
        assert read_documents(tmp_path / name, encoding=encoding) == ([SENTENCE], [])


def test_occasional_invalid_bytes_in_documents_are_replaced_and_counted(tmp_path: Path) -> None:
    file = tmp_path / "a.txt"
    text = SENTENCE * 100
    file.write_bytes(text.encode() + b"bad: \xe9 \x00!\n" + text.encode())
    expected = f"{text}bad: \N{REPLACEMENT CHARACTER} \N{REPLACEMENT CHARACTER}!\n{text}"
    warning = f"{file}: replaced 2 invalid characters with \N{REPLACEMENT CHARACTER}, the first in line 101"
    assert read_documents(file) == ([expected], [warning])
    file.write_bytes("Köln, caf".encode() + b"\xe9")
    assert read_documents(file)[0] == ["Köln, caf\N{REPLACEMENT CHARACTER}"], (
        "most of the non-ASCII bytes are valid UTF-8"
    )
    file.write_bytes(b"caf\xe9")
    assert read_documents(file, encoding="utf-8")[0] == ["caf\N{REPLACEMENT CHARACTER}"], (
        "an explicit encoding must be used despite errors"
    )


def test_unknown_encoding_option_is_rejected() -> None:
    with pytest.raises(UsageError, match="unknown --encoding cp9"):
        check_encoding("cp9")
    check_encoding("")
