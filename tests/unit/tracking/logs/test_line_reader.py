"""Tests of reading compressed, reversed and damaged logs."""

from __future__ import annotations

import bz2
import gzip
import json
import lzma
import time
import tracemalloc
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.tracking.logs import line_reader
from tests.support.standalone_logs import GROUP_LOGS, LIGHTHOUSE_LOG, nanosecond_timestamp, status_from_logs


@pytest.mark.parametrize(("compress", "suffix"), [(gzip.compress, "gz"), (bz2.compress, "bz2"), (lzma.compress, "xz")])
def test_compressed_logs_give_same_status_as_uncompressed_logs(
    compress: Callable[[bytes], bytes],
    suffix: str,
    reference_status: dict[str, Any],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 12)
    copies = []
    for path in (LIGHTHOUSE_LOG, *GROUP_LOGS):
        copies.append(tmp_path / f"{path.name}.1.{suffix}")
        copies[-1].write_bytes(compress(path.read_bytes()))
    assert status_from_logs(*copies) == reference_status


def to_docker_json(log: str) -> bytes:
    """Convert a log to Docker's JSON format, which splits long lines into several entries."""
    entries = [
        json.dumps({"log": line[at : at + 500], "stream": "stderr", "time": nanosecond_timestamp(line)})
        for line in log.splitlines(keepends=True)
        for at in range(0, len(line), 500)
    ]
    return "\n".join([*entries, ""]).encode()


LOG_FORMATS: dict[str, Callable[[str], bytes]] = {
    "newest line first": lambda log: "\n".join(reversed(log.splitlines())).encode(),
    "that, packed": lambda log: gzip.compress("\n".join(reversed(log.splitlines())).encode()),
    "Docker": to_docker_json,
}


@pytest.mark.parametrize("kind", LOG_FORMATS)
def test_log_in_reverse_order_or_docker_json_gives_same_status_as_plain_log(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = tmp_path / "lighthouse.log"
    copy.write_bytes(LOG_FORMATS[kind](LIGHTHOUSE_LOG.read_text()))
    expected = status_from_logs(LIGHTHOUSE_LOG)
    assert status_from_logs(copy) == expected
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 14)
    assert status_from_logs(copy) == expected


@pytest.mark.parametrize("encode", [bytes, gzip.compress])
def test_reversed_log_is_read_in_chronological_order_with_bounded_memory(
    tmp_path: Path, encode: Callable[[bytes], bytes], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(line_reader, "CHUNK_BYTES", 1 << 14)
    log = [f"{time.strftime('%Y-%m-%d %H:%M:%S', time.gmtime(t))} {'x' * (t % 99)}\n" for t in range(30_000)]
    log[5] = f"{log[5][:-1]}{'y' * 40_000}\n"
    path = tmp_path / "a.log"
    path.write_bytes(encode("".join(reversed(log)).encode()))

    tracemalloc.start()
    number = 0
    for block, _ in line_reader.LineReader(path, is_standalone=True).read_blocks():
        for line in block.decode().splitlines(keepends=True):
            assert line == log[number]
            number += 1
    assert number == len(log)
    assert tracemalloc.get_traced_memory()[1] < 500_000, f"the file has {path.stat().st_size:,} bytes"
    tracemalloc.stop()


@pytest.mark.parametrize("is_standalone", [False, True])
@pytest.mark.parametrize("text", ["first\nlast", "first\nlast\n", "only"])
def test_last_line_of_compressed_log_is_read_even_without_trailing_newline(
    text: str, is_standalone: bool, tmp_path: Path
) -> None:
    path = tmp_path / "a.log"
    path.write_bytes(gzip.compress(text.encode()))
    blocks = line_reader.LineReader(path, is_standalone=is_standalone).read_blocks()
    assert b"".join(lines for lines, _ in blocks).decode() == text.removesuffix("\n") + "\n"


def test_damaged_bytes_do_not_change_the_status(reference_status: dict[str, Any], tmp_path: Path) -> None:
    copies = [tmp_path / path.name for path in (LIGHTHOUSE_LOG, *GROUP_LOGS)]
    for copy in copies:
        copy.write_bytes((LIGHTHOUSE_LOG.parent / copy.name).read_bytes().replace(b"INFO", b"IN\xff\xc3\0"))
    assert status_from_logs(*copies) == reference_status


def test_utf16_log_is_reported_as_unreadable(tmp_path: Path) -> None:
    copy = tmp_path / "lighthouse.log"
    copy.write_bytes(LIGHTHOUSE_LOG.read_text().encode("utf-16"))
    (finding,) = status_from_logs(copy)["findings"]
    assert finding["message"] == f"cannot read {copy} (the file contains no torchft output in UTF-8)"
