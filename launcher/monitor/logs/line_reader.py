"""The lines of one log file, as they are written.

A file is opened anew for each part, because only then a network file system shows what another node has written. A log
may be replaced by an empty one of the same name, as logrotate does.
"""

from __future__ import annotations

import codecs
import itertools
import os
import shutil
import zlib
from collections.abc import Iterator
from lzma import LZMAError
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO, Any

from launcher.common.decompress import open_decompressed
from launcher.common.timestamps import time_in
from launcher.monitor.logs.line_prefixes import TIMESTAMP_SEARCH_BYTES, PrefixStripper

#: Bytes that are read in one go, at least.
CHUNK_BYTES = 1 << 19
#: Lines whose times are compared, to see in which order they are.
ORDER_SAMPLE_LINES = 200


def is_reversed(block: bytes) -> bool:
    """Whether the newest line comes first, as where Grafana or Kibana has saved a log."""
    lines = block.split(b"\n")
    times = [
        time_in(line[:TIMESTAMP_SEARCH_BYTES].decode(errors="replace"))
        for line in lines[:: len(lines) // ORDER_SAMPLE_LINES + 1]
    ]
    pairs = [*itertools.pairwise(filter(None, times))]
    return sum(later < t for t, later in pairs) > 3 * sum(later > t for t, later in pairs) + 2


def read_lines_reversed(file: IO[bytes]) -> Iterator[bytes]:
    """The lines of a file, the last one first, many at a time."""
    rest = b""
    end = file.seek(0, os.SEEK_END)
    while end:
        start = max(0, end - CHUNK_BYTES)
        file.seek(start)
        block = file.read(end - start) + rest
        # The first line may begin in the block before.
        first = (block.find(b"\n") + 1 or len(block)) if start else 0
        if lines := block[first:].removesuffix(b"\n"):
            yield b"\n".join(reversed(lines.split(b"\n"))) + b"\n"
        rest = block[:first]
        end = start


class LineReader:
    """The lines of one file that were not read yet."""

    def __init__(self, path: Path, *, is_static: bool = False) -> None:
        """``is_saved``: another program may have saved the file, which does not grow."""
        self._path = path
        self._is_static = is_static
        self._offset = 0
        """Of the first line that was not read yet."""
        self._read_size = CHUNK_BYTES
        self._inode: int | None = None
        """Number that the file system gave the file."""
        self._is_read_once = False
        self._strip_prefixes: PrefixStripper | None = None
        """None: the file was never open."""

    def read_blocks(self) -> Iterator[tuple[bytes, bool]]:
        """What is new and complete: whole lines, and whether they are past, because much more follows or the file is
        packed. Raises OSError if the file cannot be read."""
        if self._strip_prefixes is None:
            self._strip_prefixes = PrefixStripper(self._path.stat().st_mtime)
            for lines in self._read_converted_lines():
                yield self._strip_prefixes(lines), True

        while not self._is_read_once:
            data, size = self._read_chunk()
            lines = data[: data.rfind(b"\n") + 1]
            if lines:
                is_past = size - self._offset > 1.1 * CHUNK_BYTES
                self._offset += len(lines)
                yield self._strip_prefixes(lines), is_past
            elif len(data) < self._read_size:
                return  # half a line at most
            else:
                self._read_size *= 16  # with many replica groups, a line has a megabyte

    def _read_chunk(self) -> tuple[bytes, int]:
        """What follows, and the size of the whole file."""
        with self._path.open("rb", buffering=0) as file:
            state = os.fstat(file.fileno())
            is_another_file = self._inode not in (None, state.st_ino) or state.st_size < self._offset
            if is_another_file:
                self._offset = 0
            self._inode = state.st_ino
            return os.pread(file.fileno(), self._read_size, self._offset), state.st_size

    def _read_converted_lines(self) -> Iterator[bytes]:
        """Everything in the file, if it is packed: such a file does not grow."""
        with self._path.open("rb") as file:
            try:
                content: Any = open_decompressed(file)
                if content.peek(2)[:2] in (codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE):  # as PowerShell writes it
                    content = codecs.EncodedFile(content, "utf-8", "utf-16")
                self._is_read_once = content is not file
                rest = content.read(CHUNK_BYTES) if self._is_static else b""
                if is_reversed(rest):
                    self._is_read_once = True
                    with TemporaryFile() as copy:
                        if content is not file:
                            copy.write(rest)
                            shutil.copyfileobj(content, copy)
                        yield from read_lines_reversed(file if content is file else copy)
                    return
                while self._is_read_once and (data := content.read(CHUNK_BYTES)):
                    lines, end, rest = (rest + data).rpartition(b"\n")
                    yield lines + end
                if self._is_read_once and rest:
                    yield rest[: rest.rfind(b"\n") + 1]  # a small file
            except (EOFError, LZMAError, zlib.error) as error:
                raise OSError(0, f"it cannot be unpacked: {error}") from error
