"""Which files a user means: those that are named, and all texts in a folder. All small files of a folder become one
token file: thousands of those would be slow on a shared disk."""

from __future__ import annotations

import codecs
import glob
import os
import re
from collections.abc import Collection, Iterator, Sequence
from pathlib import Path

from launcher.common.errors import KitError, UsageError
from launcher.common.files import read_json
from launcher.common.system import Echo
from launcher.data.assets.documents import DEFAULT_READ_OPTIONS, Chunk, DocumentReader, ReadOptions
from launcher.data.assets.file_types import open_decompressed, stem_and_format
from launcher.data.assets.unsupported import SNIFF_BYTES
from launcher.data.tokens import map_in_threads

#: What the library datasets writes beside its tables. `state.json` names those that belong to the dataset.
HF_STATE_FILE = "state.json"
HF_METADATA_FILES = (HF_STATE_FILE, "dataset_info.json", "dataset_dict.json")
#: Files that tell of the texts, or name the packages of a program, and are none of them.
NON_DATA_FILE_PATTERN = re.compile(
    r"(?i)(readme|licen[sc]e|notice|citation|changelog|dataset_infos?|_success|_metadata)\b|.+(\.lock|-lock\.\w{4})$"
)
#: A file with fewer bytes is small.
SMALL_FILE_BYTES = 1 << 20
#: Most small files with odd records that are named.
MAX_WARNINGS = 5
#: Parts of a dataset, by the names of their files or folders.
TRAIN_SPLIT_PATTERN = re.compile(r"(?:^|[/_.-])train(?:ing)?(?:[/_.-]|$)", re.IGNORECASE)
HELD_OUT_SPLIT_PATTERN = re.compile(
    r"(?:^|[/_.-])(?:test(?:s|ing)?|val|valid|validation|dev|eval|evaluation|held[_-]?out|holdout)\d*(?:[/_.-]|$)",
    re.IGNORECASE,
)


def resolve_inputs(named: Sequence[Path], echo: Echo, reading: ReadOptions = DEFAULT_READ_OPTIONS) -> list[Path]:
    """The files that the user names, and those of a folder. A folder stands for all small files in it."""
    # A shell leaves patterns alone in quotes, and in ``--text=*.jsonl``.
    found = [[] if os.path.lexists(path) else sorted(glob.glob(str(path))) for path in named]
    named = [Path(file) for path, files in zip(named, found, strict=True) for file in files or [str(path)]]
    files: list[Path] = []
    texts: list[Path] = []
    for path in named:
        reject_broken_symlink(path)
        if path.is_dir():
            tables = hf_dataset_files(path)
            texts += (its_texts := tables or _collect_text_files(path, echo, reading))
            files += tables or _group_small_files(path, its_texts)
        elif not path.is_file():
            is_address = re.match(r"\w{2,}:/", str(path))
            raise UsageError(
                f"there is no file {path}" + (": download it first, and name the file" if is_address else "")
            )
        elif not is_hf_auxiliary_file(path) or (len(named) == 1 and path.suffix == ".arrow"):
            texts.append(path)
            files.append(path)
    _warn_about_held_out_files(named, texts, echo)
    return files


def _warn_about_held_out_files(named: Sequence[Path], texts: Sequence[Path], echo: Echo) -> None:
    """Say that some of the texts are for tests, as their names tell. In a folder, a text may also be about a test."""
    above = os.path.commonpath([os.path.abspath(path if path.is_dir() else path.parent) for path in named])
    parts = [os.path.abspath(text).removeprefix(above).lstrip("/") for text in texts]
    kept_back = [*filter(HELD_OUT_SPLIT_PATTERN.search, parts)]
    is_clear = any(map(TRAIN_SPLIT_PATTERN.search, parts)) or not any(path.is_dir() for path in named)
    if is_clear and 0 < len(kept_back) < len(parts):
        echo(
            f"{len(kept_back):,} of {len(parts):,} files seem to be texts for validation or tests, such as "
            f"{kept_back[0]}. The model learns them, too, if you do not name the other files only"
        )


def _collect_text_files(folder: Path, echo: Echo, reading: ReadOptions) -> list[Path]:
    texts, others = classify_files(folder, reading)
    if not texts:
        raise UsageError(f"there are no texts in {folder}")
    if others:
        echo(
            f"{folder}: {len(texts):,} of {len(texts) + len(others):,} files are read. Left out are those that seem to "
            f"be no texts, such as {others[0]}: to have one read, name it, too"
        )
    if any(text.suffix == ".arrow" for text in texts) and (mapped := next(folder.rglob("cache-*.arrow"), None)):
        echo(f"{mapped} is left out: `map` has made it of the texts beside it. To have it instead, name it alone")
    return texts


def _group_small_files(folder: Path, texts: Sequence[Path]) -> list[Path]:
    """The large texts of a folder, and the folder for all others."""
    large = [file for file, size in zip(texts, file_sizes(texts), strict=True) if size >= SMALL_FILE_BYTES]
    small = [Path(os.path.abspath(folder))] if len(large) < len(texts) else []
    return small + large


# -- which files are texts ---------------------------------------------------------------------


def classify_files(folder: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS) -> tuple[list[Path], list[Path]]:
    """The texts in a folder and in the folders in it, and the other files."""
    files = [file for file in _walk(folder) if not is_hf_auxiliary_file(file)]
    named = [file for file in files if stem_and_format(file.name)[1] and not NON_DATA_FILE_PATTERN.match(file.name)]
    known = set(named)
    rest = [file for file in files if file not in known and not NON_DATA_FILE_PATTERN.match(file.name)]
    other = [file for file, is_text in zip(rest, map_in_threads(_is_text, rest), strict=True) if is_text]
    texts = named if (own := _texts_in_code_folder(named, other, reading)) is None else sorted([*own, *other])
    read = set(texts)
    return texts, [file for file in files if file not in read]


def _texts_in_code_folder(named: Sequence[Path], other: Sequence[Path], reading: ReadOptions) -> set[Path] | None:
    """The texts that are to be read with the code in a folder. None: a script beside texts only tells how to load them.

    In a program, most is code, whatever the sizes of its manual, and of JSON files without texts.
    """
    left = sum(file_sizes(other))
    manual = [file for file in named if file.suffix.lower() == ".md"]
    own = set(manual) if len(manual) < len(other) else set()
    for size, file in sorted(zip(file_sizes(named), named, strict=True), reverse=True):
        if left > 0 and file not in own and (stem_and_format(file.name)[1] == "text" or _has_text(file, reading)):
            own.add(file)
            left -= size
    return own if left > 0 else None


def _has_text(file: Path, reading: ReadOptions) -> bool:
    """Whether a file with records has a text where one is looked for."""
    try:
        return next(DocumentReader(file, reading).chunks(), None) is not None
    except KitError:
        return False


def small_text_files(folder: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS) -> list[Path]:
    """The small texts in a folder."""
    texts, _ = classify_files(folder, reading)
    return [file for file, size in zip(texts, file_sizes(texts), strict=True) if size < SMALL_FILE_BYTES]


def file_sizes(files: Sequence[Path]) -> list[int]:
    """In bytes."""
    return [status.st_size for status in map_in_threads(Path.stat, files)]


def is_hf_auxiliary_file(file: Path) -> bool:
    """Whether the library datasets has written this file beside its tables: a description, or an older result."""
    if file.name in HF_METADATA_FILES:
        return any(file.parent.glob("*.arrow"))
    return file.name.startswith("cache-") and any((file.parent / name).is_file() for name in HF_METADATA_FILES)


def hf_dataset_files(folder: Path) -> list[Path]:
    """The files of a dataset that `save_to_disk` has written; none if the folder is another one. Raises UsageError if
    it has several parts."""
    tables = (read_json(folder / HF_STATE_FILE) or {}).get("_data_files")
    parts = (read_json(folder / "dataset_dict.json") or {}).get("splits")
    if parts and not tables:
        raise UsageError(f"{folder} is a dataset in several parts: name one of them, such as {folder / str(parts[0])}")
    return [folder / str(table["filename"]) for table in tables or ()]


def _walk(folder: Path) -> list[Path]:
    """The files in a folder and in those below it, but for hidden ones. Raises KitError if one of them cannot be looked
    at: its texts would be missing."""
    files = []
    seen = set()
    for place, folders, names in os.walk(folder, onerror=_raise_unreadable, followlinks=True):
        real = os.path.realpath(place)
        if real in seen:  # a link that leads back
            folders.clear()
            continue
        seen.add(real)
        folders[:] = sorted(name for name in folders if not name.startswith("."))
        files += [Path(place, name) for name in names if not name.startswith(".")]
    map_in_threads(reject_broken_symlink, files)
    return sorted(file for file, is_file in zip(files, map_in_threads(Path.is_file, files), strict=True) if is_file)


def _raise_unreadable(error: OSError) -> None:
    raise KitError(f"{error.filename} cannot be read: {error.strerror}")


def reject_broken_symlink(path: Path) -> None:
    """Refuse a link to a file that is not there."""
    if path.is_symlink() and not path.exists():
        raise UsageError(f"{path} is a link to {path.readlink()}, which is not there: get that file, too")


def _is_text(file: Path) -> bool:
    """Whether a file without a known ending begins as a text."""
    try:
        with open_decompressed(file) as opened:
            start = opened.peek(SNIFF_BYTES)[:SNIFF_BYTES]
        codecs.getincrementaldecoder("utf-8")().decode(start)  # the last character may be cut off
    except (KitError, ValueError):
        return False
    return bool(start) and b"\0" not in start


# -- small files together ----------------------------------------------------------------------


class SmallFilesReader:
    """The documents of all small files in a folder. What cannot be used is left out and counted, as a record without a
    text is."""

    def __init__(self, folder: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS) -> None:
        self._folder = folder
        self._options = reading
        self._num_files = 0
        self._num_skipped = 0
        self._first_problem = ""
        """Why the first of them cannot be used."""
        self._warnings: list[str] = []

    def chunks(self) -> Iterator[Chunk]:
        """As of `DocumentReader`."""
        for file in small_text_files(self._folder, self._options):
            self._num_files += 1
            texts = DocumentReader(file, self._options)
            try:
                pieces = list(texts.chunks())  # its end may show that it is no text
            except KitError as error:
                self._num_skipped += 1
                self._first_problem = self._first_problem or str(error)
                continue
            yield from pieces
            self._warnings += texts.data_loss_warnings()
        if 2 * self._num_skipped > self._num_files:
            raise UsageError(
                f"{self._num_skipped:,} of {self._num_files:,} files in {self._folder} cannot be used. The first: {self._first_problem}"
            )

    def warnings(self) -> Iterator[str]:
        """As of `DocumentReader`."""
        if self._num_skipped:
            yield f"{self._folder}: left out {self._num_skipped:,} of {self._num_files:,} files. The first: {self._first_problem}"
        yield from self._warnings[:MAX_WARNINGS]
        if (more := len(self._warnings) - MAX_WARNINGS) > 0:
            yield f"{self._folder}: {more:,} other files have such records or characters, too"


def document_reader(
    path: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS, meant: Collection[str] = ()
) -> DocumentReader | SmallFilesReader:
    """The documents of a file, or those of all small files in a folder. Arguments: as of `DocumentReader`."""
    return SmallFilesReader(path, reading) if path.is_dir() else DocumentReader(path, reading, meant)
