"""The folder of a dataset: its token files appear there together, beside the tokenizer that made them."""

from __future__ import annotations

import contextlib
import os
import shutil
from collections.abc import Collection, Iterable, Iterator
from pathlib import Path

from launcher.common import locks
from launcher.common.errors import KitError, UsageError
from launcher.common.system import Echo
from launcher.data.assets.hub import TOKENIZER_FILES
from launcher.data.tokens import INCOMPLETE_MARKER, is_same_tokenizer

#: Folder for files that are not done yet.
STAGING_DIR = ".unfinished"
#: Most token files that are named one by one.
MAX_LISTED_FILES = 5


@contextlib.contextmanager
def dataset_lock(folder: Path) -> Iterator[None]:
    """Keep other commands from making token files in the folder."""
    folder.mkdir(parents=True, exist_ok=True)
    lock = locks.acquire_lock(folder / ".lock")
    if lock is None:
        raise UsageError(f"another command makes token files in {folder}: wait for its end")
    with lock:
        yield


def copy_tokenizer(tokenizer: Path, folder: Path) -> None:
    """Copy the tokenizer to its tokens, so that a run with another one is refused."""
    copy = folder / "tokenizer"
    if has_tokens(folder) and (copy / "tokenizer.json").exists():
        if not is_same_tokenizer(tokenizer / "tokenizer.json", copy / "tokenizer.json"):
            raise UsageError(f"{folder} has tokens of another tokenizer: add --tokenizer {copy}, or rename {folder}")
        return

    copy.mkdir(exist_ok=True)
    for name in TOKENIZER_FILES:
        if (tokenizer / name).is_file() and tokenizer.resolve() != copy.resolve():
            shutil.copyfile(tokenizer / name, copy / name)


def has_tokens(folder: Path) -> bool:
    return any(index for place in (folder, folder / STAGING_DIR) for index in place.glob("*.idx"))


def publish_token_files(
    folder: Path, names: Collection[str], new: Collection[str], echo: Echo, *, remove_others: bool
) -> None:
    """Move token files that are done to the folder of their dataset.

    The order of the samples depends on the number of files, so a run that starts meanwhile must not see some of them.
    To move thousands of files takes minutes: until then, no run can be submitted with them.

    Args:
        names: all token files that the command is about.
        new: those of them that it has made. There is none of an empty text.
        alone: remove the others.
    """
    work = folder / STAGING_DIR
    empty = [name for name in sorted(new) if not (work / f"{name}.idx").exists()]
    if len(empty) == len(names):
        raise KitError(f"there is no text for {format_names(empty)}")

    mark = folder / INCOMPLETE_MARKER
    mark.touch()
    for name in new:
        remove_token_file(folder / f"{name}.idx")
    for index in sorted(work / f"{name}.idx" for name in names):
        if index.exists():
            move_token_file(index, folder)
    if not any(work.glob("*.idx")):  # else of another command, which was interrupted
        shutil.rmtree(work)

    others = sorted(index.stem for index in folder.glob("*.idx") if index.stem not in names)
    if remove_others:
        for name in others:
            remove_token_file(folder / f"{name}.idx")
    elif others:
        echo(f"{folder} also has the text of earlier commands: {format_names(others)}. To remove that, add --replace")
    mark.unlink()


def format_names(names: Iterable[str]) -> str:
    """Some names, and how many more there are."""
    names = list(names)
    more = f" and {len(names) - MAX_LISTED_FILES} more" if len(names) > MAX_LISTED_FILES else ""
    return f"{', '.join(names[:MAX_LISTED_FILES])}{more}"


def remove_token_file(index: Path) -> None:
    """Remove a token file. Without its index, it is none."""
    for suffix in (".idx", ".bin", ".source"):
        index.with_suffix(suffix).unlink(missing_ok=True)


def move_token_file(index: Path, folder: Path) -> None:
    """Move a token file to the folder of its dataset. Its index comes last, also if this was interrupted before."""
    (folder / index.name).unlink(missing_ok=True)
    for suffix in (".bin", ".source", ".idx"):
        part = index.with_suffix(suffix)
        if part.exists():
            os.replace(part, folder / part.name)
