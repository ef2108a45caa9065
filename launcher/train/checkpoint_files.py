"""Copy a run's settings and tokenizer into each checkpoint, so that it resumes and exports without the run."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterable, Sequence
from pathlib import Path

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.data.tokens import TOKENIZER_FILE, tokenizer_files

#: The manifest and the config copy, as `launcher.run.directory.RunDir` names them.
RUN_FILES = ("run.json", "config.toml")


def copy_run_files(destination: Path, tokenizers: Sequence[Path]) -> None:
    """Copy the small files into an unfinished checkpoint of a run, and log a failure instead of raising.

    The run's earlier checkpoints supply any file that a purge has removed from the run directory. They also supply the
    tokenizer, because its directory may have been overwritten since. Otherwise, the first directory in ``tokenizers``
    that has a tokenizer is used.
    """
    try:
        earlier = [path for _, path in reversed(list_checkpoints(destination.parent))]
        for name in RUN_FILES:
            if folder := _first_folder_with(name, [destination.parent.parent, *earlier]):
                _copy_durably(folder / name, destination)
        if folder := _first_folder_with(TOKENIZER_FILE, [*earlier[:1], *tokenizers]):
            for file in tokenizer_files(folder):
                _copy_durably(file, destination)
    except OSError as error:  # The weights are worth saving without these files.
        print(f"{destination} lacks a copy of the run's settings or tokenizer: {error}", flush=True)


def _first_folder_with(name: str, folders: Iterable[Path]) -> Path | None:
    return next((folder for folder in folders if os.path.isfile(folder / name)), None)


def _copy_durably(file: Path, folder: Path) -> None:
    """Copy and sync a file, leaving no partial copy after an error."""
    copy = folder / file.name
    try:
        with copy.open("wb") as opened:
            opened.write(file.read_bytes())
            opened.flush()
            os.fsync(opened.fileno())
    except OSError:
        with contextlib.suppress(OSError):
            copy.unlink()
        raise
