"""Find the unusable files before tokenizing, so that they are listed together instead of after hours of work."""

from __future__ import annotations

import itertools
from collections.abc import Collection, Sequence
from functools import partial
from pathlib import Path

from launcher.common.errors import KitError
from launcher.common.system import Echo
from launcher.data.assets.formats.documents import DocumentReader, ReadOptions, detect_format
from launcher.data.assets.formats.file_types import check_supported
from launcher.data.assets.formats.records import MissingFieldError
from launcher.data.assets.formats.text_decoding import BLOCK_CHARS, open_text
from launcher.data.assets.small_files import member_paths
from launcher.data.assets.sources import SourceRecord
from launcher.data.assets.text_folder import SMALL_FILE_BYTES
from launcher.data.tokens import map_in_threads


def require_usable_files(
    pending: Collection[SourceRecord], all_inputs: Collection[SourceRecord], reading: ReadOptions, echo: Echo
) -> None:
    """Read the small ``pending`` files and the start of the large ones, and list all that are unusable."""
    members = [path for source in pending for path in member_paths(source.file, source.members)]
    singles = [source for source in pending if not source.members]
    small = [Path(source.file) for source in singles if source.size < SMALL_FILE_BYTES]
    large = [Path(source.file) for source in singles if source.size >= SMALL_FILE_BYTES]

    # Threads would quadruple the CPU time of reading many small files.
    member_errors = {path: error for path in members if (error := _content_error(reading, path))}
    without_text = [path for path, error in member_errors.items() if isinstance(error, MissingFieldError)]
    for path in _metadata_files(without_text, all_inputs):
        del member_errors[path]

    single_errors = map_in_threads(partial(_content_error, reading), small)
    single_errors += map_in_threads(partial(_start_error, reading), large)
    raise_file_errors([*member_errors.values(), *filter(None, single_errors)], echo)


def raise_file_errors(errors: Sequence[KitError], echo: Echo) -> None:
    """List the errors, and raise one that summarizes them, if there are any."""
    if len(errors) == 1:
        raise errors[0]
    for error in errors:
        echo(str(error))
    if errors:
        raise type(errors[0])(
            f"the {len(errors):,} files above cannot be used. Fix or omit them and run the command again; finished "
            "files are kept"
        )


def _content_error(reading: ReadOptions, path: Path) -> KitError | None:
    try:
        for _ in itertools.chain.from_iterable(DocumentReader(path, reading).documents()):
            pass
    except KitError as error:
        return _without_frames(error)
    return None


def _start_error(reading: ReadOptions, path: Path) -> KitError | None:
    try:
        if detect_format(path, reading.encoding) == "table":
            check_supported(path)
        else:
            with open_text(path, reading.encoding) as file:
                file.read(BLOCK_CHARS)
    except KitError as error:
        return _without_frames(error)
    return None


def _without_frames(error: KitError) -> KitError:
    """Copy an error without its traceback, which would keep each bad file's buffers in memory."""
    return type(error)(str(error))


def _metadata_files(without_text: Sequence[Path], inputs: Collection[SourceRecord]) -> list[Path]:
    """Select the files that may be skipped, such as labels.csv next to .txt files, but no shard with other columns.

    A `.json` file is often one record, which may lack text like any other.
    """
    if not without_text:
        return []
    files = {path for source in inputs for path in member_paths(source.file, source.members) or [Path(source.file)]}
    if 2 * len(without_text) > len(files):
        return []
    shard_suffixes = {path.suffix for path in files.difference(without_text)} - {".json"}
    return [path for path in without_text if path.suffix not in shard_suffixes]
