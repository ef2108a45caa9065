"""Read the lines of a log file incrementally as it grows.

The file is reopened for each chunk, because a network file system guarantees to show another node's writes only after
an open. If the file is replaced or truncated, as logrotate does, reading restarts from the top.
"""

from __future__ import annotations

import itertools
import os
import shutil
import zlib
from collections.abc import Iterator
from lzma import LZMAError
from pathlib import Path
from tempfile import TemporaryFile
from typing import IO

from launcher.common.decompress import open_decompressed
from launcher.common.timestamps import time_in
from launcher.tracking.logs.line_prefixes import TIMESTAMP_SEARCH_BYTES, PrefixStripper

#: Initial read size. It grows if a line does not fit.
CHUNK_BYTES = 1 << 19
#: Maximum number of lines that are sampled to detect reverse chronological order.
ORDER_SAMPLE_LINES = 200
#: This many bytes of a standalone log are read again, to detect that it was truncated and has regrown since.
OVERLAP_BYTES = 256


def is_reversed(block: bytes) -> bool:
    """Guess whether the lines are newest first, as in a Grafana export."""
    lines = block.split(b"\n")
    stride = len(lines) // ORDER_SAMPLE_LINES + 1
    times = [time_in(line[:TIMESTAMP_SEARCH_BYTES].decode(errors="replace")) for line in lines[::stride]]
    pairs = list(itertools.pairwise(filter(None, times)))
    backward = sum(following < t for t, following in pairs)
    forward = sum(following > t for t, following in pairs)
    return backward > 3 * forward + 2


def read_lines_reversed(file: IO[bytes]) -> Iterator[bytes]:
    """Yield blocks of a file's lines in reverse order."""
    rest = b""
    end = file.seek(0, os.SEEK_END)
    while end:
        start = max(0, end - CHUNK_BYTES)
        file.seek(start)
        block = file.read(end - start) + rest
        if start > 0:  # The first line may start in the preceding block.
            first_line, newline, block = block.partition(b"\n")
            rest = first_line + newline
        lines = block.removesuffix(b"\n")
        if lines:
            yield b"\n".join(reversed(lines.split(b"\n"))) + b"\n"
        end = start


def _read_stream_reversed(head: bytes, stream: IO[bytes]) -> Iterator[bytes]:
    """Reverse a stream that cannot seek, whose ``head`` was already read."""
    with TemporaryFile() as copy:
        copy.write(head)
        shutil.copyfileobj(stream, copy)
        yield from read_lines_reversed(copy)


def _read_stream(head: bytes, stream: IO[bytes]) -> Iterator[bytes]:
    """Yield blocks of complete lines from a stream whose ``head`` was already read."""
    rest = head
    while data := stream.read(CHUNK_BYTES):
        lines, newline, rest = (rest + data).rpartition(b"\n")
        yield lines + newline
    if rest:
        yield rest.removesuffix(b"\n") + b"\n"  # An unterminated last line, or all of a small file.


class LineReader:
    """Reads the new lines of a growing, rotated or compressed log file, and strips log collectors' prefixes."""

    def __init__(self, path: Path, offset: int = 0, *, is_standalone: bool = False) -> None:
        """Prepare to read from ``offset``. Only a standalone log is checked for reversed and overwritten lines."""
        self._path = path
        self._is_standalone = is_standalone
        self._offset = offset
        """Byte offset of the first unread line, or the size of a compressed file that was read."""
        self._overlap = b""
        """The bytes before that offset."""
        self._read_size = CHUNK_BYTES
        self._inode: int | None = None
        """Inode number at the previous read, used to detect that the file was replaced."""
        self._is_converted = False
        self._strip_prefixes: PrefixStripper | None = None
        """None until the first read."""

    @property
    def offset(self) -> int:
        return self._offset

    def read_blocks(self) -> Iterator[tuple[bytes, bool]]:
        """Yield blocks of new lines without prefixes, and whether each is old history."""
        if self._strip_prefixes is None:
            self._strip_prefixes = PrefixStripper(self._path.stat().st_mtime)
            for lines in self._read_converted_lines():
                yield self._strip_prefixes(lines), True

        while not self._is_converted:
            data, size = self._read_chunk()
            lines = data[: data.rfind(b"\n") + 1]
            if lines:
                is_past = size - self._offset > 1.1 * CHUNK_BYTES
                self._offset += len(lines)
                if self._is_standalone:  # NFS can show zeros in place of bytes that have not arrived yet.
                    self._overlap = lines[-OVERLAP_BYTES:].rpartition(b"\0")[2]
                yield self._strip_prefixes(lines), is_past
            if len(data) < self._read_size:
                return  # At most a partial line remains.
            if not lines:
                self._read_size *= 16  # With many replica groups, one line can be a megabyte long.

    def _read_chunk(self) -> tuple[bytes, int]:
        """Return the next bytes and the file's size, starting over if it was replaced."""
        with self._path.open("rb", buffering=0) as file:
            stat = os.fstat(file.fileno())
            was_replaced = self._inode not in (None, stat.st_ino) or stat.st_size < self._offset
            if self._overlap and not was_replaced:
                start = self._offset - len(self._overlap)
                was_replaced = os.pread(file.fileno(), len(self._overlap), start) != self._overlap
            if was_replaced:
                self._offset = 0
                self._overlap = b""
            self._inode = stat.st_ino
            return os.pread(file.fileno(), self._read_size, self._offset), stat.st_size

    def _read_converted_lines(self) -> Iterator[bytes]:
        """Yield plain lines if the file is compressed or reversed.

        Such a file is assumed not to grow, so it is read only once.
        """
        with self._path.open("rb") as file:
            try:
                content = open_decompressed(file)
                is_compressed = content is not file
                self._is_converted = is_compressed
                head = content.read(CHUNK_BYTES) if self._is_standalone else b""
                if is_reversed(head):
                    self._is_converted = True
                    yield from _read_stream_reversed(head, content) if is_compressed else read_lines_reversed(file)
                elif is_compressed and not self._offset:
                    self._offset = os.fstat(file.fileno()).st_size
                    yield from _read_stream(head, content)
            except (EOFError, LZMAError, zlib.error) as error:
                raise OSError(0, f"decompression failed: {error}") from error
