"""Publish finished token files to the dataset folder together, next to a copy of the tokenizer that produced them."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

from launcher.common import locks
from launcher.common.errors import KitError, UsageError
from launcher.common.system import Echo
from launcher.data.assets.hub import TOKENIZER_FILES
from launcher.data.tokens import INCOMPLETE_MARKER, is_same_tokenizer

#: Subfolder for token files that are not published yet.
STAGING_DIR = ".unfinished"
#: Maximum number of files listed in a message.
MAX_LISTED_FILES = 5

#: Takes a dataset folder and the names of the token files that would change, and raises UsageError to prevent that.
ChangeGuard = Callable[[Path, Collection[str]], None]


def allow_changes(folder: Path, names: Collection[str]) -> None:
    """Accept every change. This is the `ChangeGuard` for datasets that no run can be reading."""


def changed_names(folder: Path, names: Collection[str], new: Collection[str], *, remove_others: bool) -> set[str]:
    """Return the names of the token files that `publish_token_files` would add, replace or delete."""
    staged = {index.stem for index in (folder / STAGING_DIR).glob("*.idx")}
    changed = {*new, *staged.intersection(names)}
    if remove_others:
        changed |= {index.stem for index in folder.glob("*.idx")}.difference(names)
    return changed


@contextlib.contextmanager
def dataset_lock(folder: Path) -> Iterator[None]:
    """Create the dataset folder and hold its import lock. Raises UsageError if another command holds the lock."""
    folder.mkdir(parents=True, exist_ok=True)
    lock = locks.acquire_lock(folder / ".lock")
    if lock is None:
        raise UsageError(f"another command is writing token files to {folder}; wait for it to finish")
    with lock:
        yield


def copy_tokenizer(tokenizer: Path, folder: Path) -> None:
    """Copy the tokenizer to ``folder/tokenizer``, unless the dataset already has both token files and a tokenizer.

    In that case nothing is copied, and UsageError is raised if the two tokenizers differ. The copy allows runs with a
    different tokenizer to be rejected.
    """
    copy = folder / "tokenizer"
    if has_tokens(folder) and (copy / "tokenizer.json").exists():
        if not is_same_tokenizer(tokenizer / "tokenizer.json", copy / "tokenizer.json"):
            raise UsageError(
                f"{folder} was built with a different tokenizer; add --tokenizer {copy}, or import the data under a "
                "new --name"
            )
        return

    copy.mkdir(exist_ok=True)
    for name in TOKENIZER_FILES:
        if (tokenizer / name).is_file() and tokenizer.resolve() != copy.resolve():
            shutil.copyfile(tokenizer / name, copy / name)


def has_tokens(folder: Path) -> bool:
    """Return True if a dataset folder or its staging subfolder contains a token file index (``*.idx``)."""
    return any(index for directory in (folder, folder / STAGING_DIR) for index in directory.glob("*.idx"))


def publish_token_files(
    folder: Path, names: Collection[str], new: Collection[str], echo: Echo, *, remove_others: bool
) -> None:
    """Move staged token files into ``folder``, replacing old versions, or raise KitError if all inputs were empty.

    An input that has become empty loses its old token file, unless that error is raised.

    The sample order depends on the set of files, so a run must never start with only some of them. Moving thousands of
    files takes minutes, and `INCOMPLETE_MARKER` blocks submissions until the move is finished.

    Args:
        folder: The dataset folder.
        names: Names of the token files for all inputs of this command.
        new: The names that this command converted. An empty input has no token file.
        echo: Prints a message for the user.
        remove_others: Whether to delete token files that are not in ``names``.

    Raises:
        KitError: All inputs were converted and none contained text.
    """
    staging = folder / STAGING_DIR
    empty = [name for name in sorted(new) if not (staging / f"{name}.idx").exists()]
    if len(empty) == len(names):
        raise KitError(f"no text found in {format_names(empty)}")

    marker = folder / INCOMPLETE_MARKER
    marker.touch()
    for name in new:
        remove_token_file(folder / f"{name}.idx")
    for index in sorted(staging / f"{name}.idx" for name in names):
        if index.exists():
            move_token_file(index, folder)
    if not any(staging.glob("*.idx")):  # Any remaining files belong to another, interrupted command.
        shutil.rmtree(staging)

    others = sorted(index.stem for index in folder.glob("*.idx") if index.stem not in names)
    if remove_others:
        for name in others:
            remove_token_file(folder / f"{name}.idx")
    elif others:
        echo(f"{folder} also contains data from earlier commands: {format_names(others)}. To remove it, add --replace")
    marker.unlink()


def format_names(names: Iterable[str]) -> str:
    """Join the first few names and append the number of omitted ones."""
    names = list(names)
    more = f" and {len(names) - MAX_LISTED_FILES} more" if len(names) > MAX_LISTED_FILES else ""
    return f"{', '.join(names[:MAX_LISTED_FILES])}{more}"


def remove_token_file(index: Path) -> None:
    """Delete a token file and its source record. The index is deleted first, which hides the file from readers."""
    for suffix in (".idx", ".bin", ".source"):
        index.with_suffix(suffix).unlink(missing_ok=True)


def move_token_file(index: Path, folder: Path) -> None:
    """Move NAME.bin, NAME.source and NAME.idx into ``folder``, replacing any files with the same names.

    The index moves last, so an interrupted move can be repeated.
    """
    (folder / index.name).unlink(missing_ok=True)
    for suffix in (".bin", ".source", ".idx"):
        part = index.with_suffix(suffix)
        if part.exists():
            os.replace(part, folder / part.name)
