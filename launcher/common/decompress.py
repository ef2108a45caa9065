"""Unpacks files. How one is packed is told by its first bytes, and not by its name."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
from collections.abc import Callable
from typing import Any

#: A file may be packed more than once.
MAX_COMPRESSION_LAYERS = 3
#: Bytes that are unpacked at once.
BLOCK_BYTES = 1 << 16


def open_decompressed(file: io.BufferedReader) -> io.BufferedReader:
    """What is in an open file; the same file if it is not packed."""
    for _ in range(MAX_COMPRESSION_LAYERS):
        start = file.peek(BLOCK_BYTES)
        unpack = next((unpack for packed, unpack in OPENERS_BY_MAGIC.items() if packed.match(start)), None)
        if unpack is None:
            break
        file = io.BufferedReader(unpack(file), BLOCK_BYTES)
    return file


class _MultiStreamReader(io.RawIOBase):
    """What is in a file whose packed parts stand one after the other, also with zeros between them.

    Python's own readers of bz2 and xz take anything between two parts for the end of the file, and say nothing.
    """

    def __init__(self, file: io.BufferedReader, decompressor: Callable[[], Any]) -> None:
        self._file = file
        self._new_decompressor = decompressor
        self._stream = decompressor()

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        content = b""
        while not content:
            if self._stream.eof:
                packed = self._read_next_stream_start()
                if not packed:
                    return 0
                self._stream = self._new_decompressor()
            else:
                packed = self._file.read(BLOCK_BYTES) if self._stream.needs_input else b""
                if self._stream.needs_input and not packed:
                    raise EOFError("its end is missing")
            content = self._stream.decompress(packed, len(buffer))

        buffer[: len(content)] = content
        return len(content)

    def _read_next_stream_start(self) -> bytes:
        packed: bytes = self._stream.unused_data.lstrip(b"\0")
        while not packed and (block := self._file.read(BLOCK_BYTES)):
            packed = block.lstrip(b"\0")
        return packed


def _arrow_opener(compression: str) -> Callable[[Any], Any]:
    def unpack(file: io.BufferedReader) -> Any:
        import pyarrow

        return pyarrow.input_stream(file, compression=compression)

    return unpack


#: How packed files begin.
OPENERS_BY_MAGIC: dict[re.Pattern[bytes], Callable[[Any], Any]] = {
    re.compile(rb"\x1f\x8b"): gzip.open,
    re.compile(rb"BZh\d1AY&SY"): lambda file: _MultiStreamReader(file, bz2.BZ2Decompressor),
    re.compile(rb"\xfd7zXZ\x00|\x5d\x00\x00"): lambda file: _MultiStreamReader(file, lzma.LZMADecompressor),
    re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", re.DOTALL): _arrow_opener("zstd"),
    re.compile(rb"\x04\x22\x4d\x18"): _arrow_opener("lz4"),
}
