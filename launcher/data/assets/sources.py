"""Of which texts the token files of a folder are made: NAME.source, beside NAME.bin and NAME.idx.

So a repeated import finds what has changed. Version 1.0.0 kept the path of the text only.
"""

from __future__ import annotations

import dataclasses
import json
import os
from collections.abc import Iterable, Mapping
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from launcher.common.errors import UsageError
from launcher.common.files import write_atomic
from launcher.data.assets.documents import DEFAULT_READ_OPTIONS, ReadOptions
from launcher.data.assets.file_types import stem_and_format
from launcher.data.assets.text_folder import small_text_files
from launcher.data.tokens import read_source


@dataclass(frozen=True, slots=True)
class SourceRecord:
    """The text of a token file."""

    file: str
    """Its path, or where it was downloaded."""
    size: int = -1
    """In bytes. -1: it is not known."""
    time: int = 0
    """When the file was changed last, in nanoseconds. Of several files: the sum."""
    how: Mapping[str, Any] | None = None
    """What decided about the tokens, besides the text. None: version 1.0.0 has made them."""
    largest: int = -1
    """The highest number of a token. -1: it is not known."""


def stat_source(path: Path, reading: ReadOptions = DEFAULT_READ_OPTIONS) -> SourceRecord:
    """A text as it is now. That of a folder is all its small files."""
    files = [file.stat() for file in (small_text_files(path, reading) if path.is_dir() else [path])]
    return SourceRecord(
        os.path.abspath(path), sum(each.st_size for each in files), sum(each.st_mtime_ns for each in files)
    )


def load_record(index: Path) -> SourceRecord | None:
    """What the token file with this index is made of; None if that is not known."""
    written = read_source(index)
    names = {field.name for field in dataclasses.fields(SourceRecord)}  # other versions may have further fields
    return (
        SourceRecord(**{name: value for name, value in written.items() if name in names}) if "file" in written else None
    )


def load_records(*folders: Path) -> dict[str, SourceRecord]:
    """The text of each token file in the folders, as far as it is known."""
    indexes = [index for folder in folders for index in sorted(folder.glob("*.idx"))]
    return {index.stem: source for index in indexes if (source := load_record(index)) is not None}


def save_record(index: Path, source: SourceRecord) -> None:
    write_atomic(index.with_suffix(".source"), json.dumps(asdict(source)))


def is_up_to_date(index: Path, now: SourceRecord, how: Mapping[str, Any], *, has_default_options: bool) -> bool:
    """Whether there is a token file with this index, of this text, made in this way. ``is_plain``: that is the usual
    way, the only one of version 1.0.0."""
    if not index.exists():
        return False
    made = load_record(index)
    if made is None:
        return True
    if made.how != how and not (made.how is None and has_default_options):
        return False
    if now.size < 0:  # it would have to be downloaded
        return True
    if made.size < 0:
        return made.file in (now.file, os.path.realpath(now.file)) and index.stat().st_mtime_ns >= now.time
    return (made.size, made.time) == (now.size, now.time)


def update_location(index: Path, now: SourceRecord) -> None:
    """Keep the place and the time of a text whose token file is up to date: it may have moved, and version 1.0.0 has
    written only its place."""
    made = load_record(index)
    if made is not None and now.size >= 0 and (made.file, made.time) != (now.file, now.time):
        save_record(index, dataclasses.replace(made, file=now.file, size=now.size, time=now.time))


# -- names -------------------------------------------------------------------------------------


def assign_names(
    files: Iterable[Path], made: Mapping[str, SourceRecord], *, remove_others: bool = False
) -> dict[str, Path]:
    """Each text with the name of its token file: the one that it has already, or a new one.

    A new one is the name of the text. Where several texts have that, the folders in which they differ stand before it,
    or their endings after it.

    Args:
        made: the texts of the token files that are there.
        alone: the other token files are removed, so their names are free.

    Raises:
        UsageError: two files would get the same name, or one of them may be there already.
    """
    by_name: dict[str, Path] = {}
    new = []
    of_file = {source.file: name for name, source in made.items()}
    for file in dict.fromkeys(files):
        name = of_file.get(os.path.abspath(file)) or of_file.get(str(file.resolve()))
        if name is None:
            new.append(file)
        else:
            by_name[name] = file

    kept = _by_stem(Path(made[name].file) for name in (by_name if remove_others else made))
    for stem, alike in _by_stem(new).items():
        others = kept.get(stem, [])
        if gone := [file for file in others if not file.exists()]:
            raise UsageError(
                f"the dataset has the text of {gone[0]}, which is not there any more. If {alike[0]} is the same text, "
                "add --replace: then only the files that you name now stay. If not, choose another --name"
            )

        above = os.path.commonpath([os.path.abspath(file.parent) for file in [*alike, *others]])
        taken = by_name if remove_others else {**made, **by_name}
        for file in alike:
            folders = Path(os.path.relpath(file.parent, above)).parts
            possible = [_printable("-".join([*folders, name])) for name in (stem, file.name)]
            name = next((each for each in possible if each not in taken), None)
            if name is None:
                raise UsageError(f"{file} and another file would both become {possible[0]}.bin: rename one of them")
            by_name[name] = taken[name] = file
    return by_name


def _by_stem(files: Iterable[Path]) -> dict[str, list[Path]]:
    """Files by their names without endings."""
    by_stem: dict[str, list[Path]] = {}
    for file in files:
        by_stem.setdefault(stem_and_format(file.name)[0], []).append(file)
    return by_stem


def _printable(name: str) -> str:
    """The name without bytes that are no characters."""
    return os.fsencode(name).decode(errors="replace").replace("\N{REPLACEMENT CHARACTER}", "_")
