"""Read compressed files. The format is detected from the magic bytes, not from the file name."""

from __future__ import annotations

import bz2
import gzip
import io
import lzma
import re
from collections.abc import Callable
from typing import Any

#: Limit on nested compression, as in a file that was gzipped twice.
MAX_COMPRESSION_LAYERS = 3
#: Buffer size for reading and decompressing.
BLOCK_BYTES = 1 << 16


def open_decompressed(file: io.BufferedReader) -> io.BufferedReader:
    for _ in range(MAX_COMPRESSION_LAYERS):
        start = file.peek(BLOCK_BYTES)
        opener = next((opener for magic, opener in OPENERS_BY_MAGIC.items() if magic.match(start)), None)
        if opener is None:
            break
        file = io.BufferedReader(opener(file), BLOCK_BYTES)
    return file


class _MultiStreamReader(io.RawIOBase):
    """Decompresses a file of concatenated streams, which may be separated by zero padding.

    Python's own bz2 and xz readers silently treat any bytes between two streams as the end of the file.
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
                compressed = self._read_next_stream_start()
                if not compressed:
                    return 0
                self._stream = self._new_decompressor()
            else:
                compressed = self._file.read(BLOCK_BYTES) if self._stream.needs_input else b""
                if self._stream.needs_input and not compressed:
                    raise EOFError("the file is truncated")
            content = self._stream.decompress(compressed, len(buffer))

        buffer[: len(content)] = content
        return len(content)

    def _read_next_stream_start(self) -> bytes:
        compressed: bytes = self._stream.unused_data.lstrip(b"\0")
        while not compressed and (block := self._file.read(BLOCK_BYTES)):
            compressed = block.lstrip(b"\0")
        return compressed


def _arrow_opener(compression: str) -> Callable[[Any], Any]:
    def open_stream(file: io.BufferedReader) -> Any:
        import pyarrow

        return pyarrow.input_stream(file, compression=compression)

    return open_stream


#: Maps the magic bytes of each supported format to a function that opens it.
OPENERS_BY_MAGIC: dict[re.Pattern[bytes], Callable[[Any], Any]] = {
    re.compile(rb"\x1f\x8b"): gzip.open,
    re.compile(rb"BZh\d1AY&SY"): lambda file: _MultiStreamReader(file, bz2.BZ2Decompressor),
    re.compile(rb"\xfd7zXZ\x00|\x5d\x00\x00"): lambda file: _MultiStreamReader(file, lzma.LZMADecompressor),
    re.compile(rb"\x28\xb5\x2f\xfd|[\x50-\x5f]\x2a\x4d\x18", re.DOTALL): _arrow_opener("zstd"),
    re.compile(rb"\x04\x22\x4d\x18"): _arrow_opener("lz4"),
}
