"""Find the logs of any torchft job by file name, directory or pattern, and classify them by their content.

Users mix up the arguments, and one file may contain the output of both the lighthouse and a trainer. A job's logs start
empty, so a file is classified again as it grows.
"""

from __future__ import annotations

import enum
import errno
import glob
import os
import re
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from launcher.common.files import exists_in_listing
from launcher.common.logs import ignore_errors
from launcher.tracking.logs.event_stream import is_event_log, unrotated_name
from launcher.tracking.logs.line_reader import CHUNK_BYTES, LineReader

#: The files of a directory that count as logs.
LOG_SUFFIXES = (".out", ".err", ".log")

#: Text that identifies the first block of a file as a torchft log or an event file.
_TORCHFT_MARKER = re.compile(rb'torchft|should_commit=|^\{"t":')
#: Text that identifies the output of a lighthouse or its supervisor.
_LIGHTHOUSE_MARKER = re.compile(rb'torchft::lighthouse\]|Quorum! Quorum \{|"kind":"(?:membership|listening)"')
#: Text that identifies the output of a trainer.
_TRAINER_MARKER = re.compile(rb"should_commit=|\[titan\]|torchft.manager|torchft::manager")


class LogKind(enum.Enum):
    """Who wrote a log, and whether it contains torchft's text or the kit's JSON events."""

    LIGHTHOUSE_TEXT = enum.auto()
    LIGHTHOUSE_EVENTS = enum.auto()
    GROUP_TEXT = enum.auto()
    GROUP_EVENTS = enum.auto()

    @property
    def is_lighthouse(self) -> bool:
        return self in (LogKind.LIGHTHOUSE_TEXT, LogKind.LIGHTHOUSE_EVENTS)


class FoundLogs(NamedTuple):
    """The result of one search. A file can appear with two kinds."""

    logs: list[tuple[Path, LogKind]]
    errors: dict[Path, OSError]
    """Why an argument matched no file."""
    may_be_torchft: bool
    """Whether any file is empty or contains torchft's output."""

    @property
    def has_event_files(self) -> bool:
        return any(kind is LogKind.GROUP_EVENTS for _, kind in self.logs)


class _Content(NamedTuple):
    """What the first block of a file contains."""

    size: int = 0
    may_be_torchft: bool = True
    has_lighthouse_output: bool = False
    has_trainer_output: bool = False
    has_events: bool = False


class LogFinder:
    """Searches for a job's logs. A search can block on the file system, and only one may run at a time."""

    def __init__(self, lighthouse: Path | None, others: Sequence[Path]) -> None:
        """Store the files, directories and patterns. ``lighthouse`` is only a hint."""
        self._lighthouse = lighthouse
        self._arguments = [lighthouse, *others] if lighthouse else list(others)
        self._contents: dict[Path, _Content] = {}
        """Every file found so far. None is removed, because its events would repeat if a listing missed it once."""
        self._real_paths: set[str] = set()

    def search(self) -> FoundLogs:
        errors = {}
        known = set(self._contents)
        for argument in self._arguments:
            try:
                paths = [argument] if argument in known else _expand(argument)
            except OSError as error:
                errors[argument] = error
                continue
            for path in paths:
                # A newly rotated log was already read under its original name.
                if path not in known and path.with_name(unrotated_name(path.name)) not in known:
                    self._add_file(path)

        self._contents = {path: _inspect(path, content) for path, content in self._contents.items()}
        may_be_torchft = any(content.may_be_torchft for content in self._contents.values())
        return FoundLogs(self._classify(errors), errors, may_be_torchft)

    def _add_file(self, path: Path) -> None:
        """Add a file, unless another argument has named it by a different path."""
        real_path = os.path.realpath(path)
        if real_path not in self._real_paths:
            self._real_paths.add(real_path)
            self._contents[path] = _Content()

    def _classify(self, errors: Mapping[Path, OSError]) -> list[tuple[Path, LogKind]]:
        contents = self._contents
        lighthouses = [path for path, content in contents.items() if content.has_lighthouse_output]
        hint = self._lighthouse
        is_hint_plausible = hint in contents and (hint in lighthouses or not contents[hint].has_trainer_output)
        if hint is not None and (is_hint_plausible or hint in errors):  # Any other lighthouse belongs to another job.
            lighthouses = [path for path in contents if _unrotated_path(path) == _unrotated_path(hint)]

        logs = []
        for path in lighthouses:
            has_events = is_event_log(path) or contents[path].has_events
            logs.append((path, LogKind.LIGHTHOUSE_EVENTS if has_events else LogKind.LIGHTHOUSE_TEXT))
        for path, content in contents.items():
            if content.has_trainer_output or not (content.has_lighthouse_output or path in lighthouses):
                logs.append((path, LogKind.GROUP_EVENTS if is_event_log(path) else LogKind.GROUP_TEXT))
        return logs


def _unrotated_path(path: Path) -> str:
    return os.path.abspath(path.with_name(unrotated_name(path.name)))


def _expand(argument: Path) -> list[Path]:
    """Return the files that an argument names. Raises OSError if there are none."""
    argument = Path(os.path.expanduser(argument))  # The shell does not expand a quoted pattern.
    if not (exists_in_listing(argument) or argument.exists()):
        paths = [Path(name) for name in glob.glob(str(argument))]
        problem = os.strerror(errno.ENOENT)
    elif argument.is_dir():
        paths = [path for path in argument.iterdir() if unrotated_name(path.name).endswith(LOG_SUFFIXES)]
        problem = f"the directory contains no file that ends in {' or '.join(LOG_SUFFIXES)}"
    else:
        return [argument]

    files = sorted(path for path in paths if path.is_file())
    if not files:
        raise FileNotFoundError(errno.ENOENT, problem)
    return files


def _inspect(path: Path, known: _Content) -> _Content:
    """Read a file's first block if it may show something new. `LogFile` reports the read errors."""
    if known.has_trainer_output or known.size >= CHUNK_BYTES:
        return known
    with ignore_errors(OSError):
        size = path.stat().st_size
        if size != known.size:
            block = next((lines for lines, _ in LineReader(path, is_standalone=True).read_blocks()), b"")
            return _Content(
                size=size,
                may_be_torchft=not block or bool(_TORCHFT_MARKER.search(block)),
                # A restarted lighthouse truncates its log.
                has_lighthouse_output=known.has_lighthouse_output or bool(_LIGHTHOUSE_MARKER.search(block)),
                has_trainer_output=bool(_TRAINER_MARKER.search(block)),
                has_events=known.has_events or block.startswith(b'{"t":'),
            )
    return known
