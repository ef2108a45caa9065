"""The bytes of a file with texts. What it is, is told by its first bytes, and not by its name."""

from __future__ import annotations

import contextlib
import io
import lzma
import zlib
from collections.abc import Iterator
from pathlib import Path

from launcher.common import decompress
from launcher.common.errors import KitError
from launcher.data.assets import unsupported

#: Formats by the ending of a file. Each may be packed.
FORMATS = {
    ".txt": "text",
    ".text": "text",
    ".md": "text",
    ".jsonl": "json",
    ".ndjson": "json",
    ".json": "json",
    ".csv": "csv",
    ".tsv": "csv",
    ".parquet": "table",
    ".arrow": "table",
    ".feather": "table",
}
COMPRESSION_SUFFIXES = (".gz", ".zst", ".zstd", ".bz2", ".xz", ".lzma", ".lz4")


def stem_and_format(name: str) -> tuple[str, str]:
    """The name of a file without its endings, and its format. Empty: the ending is none that we know."""
    stem, ending = _split_suffix(name)
    while ending in COMPRESSION_SUFFIXES:
        name = stem
        stem, ending = _split_suffix(name)
    kind = FORMATS.get(ending, "")
    return (stem, kind) if kind and stem else (name, "")


def _split_suffix(name: str) -> tuple[str, str]:
    """``("a.txt", ".gz")`` of ``a.txt.GZ``."""
    stem, dot, last = name.rpartition(".")
    return stem, f"{dot}{last}".lower()


@contextlib.contextmanager
def open_decompressed(path: Path) -> Iterator[io.BufferedReader]:
    """The bytes of a file. Raises UsageError if it holds no texts."""
    with translate_read_errors(path), path.open("rb") as raw:
        file = decompress.open_decompressed(raw)
        start = file.peek(unsupported.SNIFF_BYTES)[: unsupported.SNIFF_BYTES]
        unsupported.reject_unsupported(path, start)
        yield file


def check_supported(path: Path) -> None:
    """Refuse a file that holds no texts."""
    with open_decompressed(path):
        pass


@contextlib.contextmanager
def translate_read_errors(path: Path) -> Iterator[None]:
    """Turn errors of reading ``path`` into one line."""
    try:
        yield
    except (EOFError, zlib.error, lzma.LZMAError) as error:
        raise KitError(f"{path} is damaged ({error}): get it again") from error
    except OSError as error:
        if error.errno:
            raise KitError(f"{path} cannot be read: {error.strerror}") from error
        if "too much memory" in str(error):
            raise KitError(
                f"{path} was packed with `zstd --long`: unpack it first (`zstd -d --long=31 {path}`)"
            ) from error
        raise KitError(f"{path} is damaged ({error}): get it again") from error  # as gzip and pyarrow say it
