"""Store a partial replay of a run's logs, so that a later reader has to replay only the rest.

The cache is disposable, and is not a stable format. It is ignored unless the same code wrote it for the same log files,
which may only have grown since. The guardian updates it (`maintain_replay_cache` in `watcher.py`).
"""

from __future__ import annotations

import base64
import enum
import functools
import hashlib
import io
import os
import pickle
import sys
import time
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from launcher.common.events.event_types import Event
from launcher.common.files import write_atomic
from launcher.run.directory import RunDir
from launcher.tracking.logs.event_stream import RunDirSource, unrotated_name
from launcher.tracking.state.event_handlers import MonitorNotice
from launcher.tracking.state.run_state import RunState

#: A log counts as unchanged if this many bytes before its previous end are the same.
TAIL_BYTES = 512
#: The modules and packages whose classes or constants a cache depends on. A change in their code invalidates it.
CACHED_MODULES = (
    "launcher.common.events",
    "launcher.common.protocol.exit_causes",
    "launcher.common.protocol.hang_timeouts",
    "launcher.data.batch_schedule",
    "launcher.lighthouse.group_numbers",
    "launcher.lighthouse.log_parser",
    "launcher.lighthouse.registry",
    "launcher.run.directory",
    "launcher.run.loss_trend",
    "launcher.run.manifest",
    "launcher.tracking",
)
#: The only other objects that a cache may refer to.
STANDARD_OBJECTS = {("collections", "Counter"), ("collections", "deque"), ("re", "_compile")}


class Replay(NamedTuple):
    """The result of applying a run's events up to some point in time."""

    source: RunDirSource
    """The read position and parser state of each log."""
    state: RunState
    notices: Sequence[MonitorNotice]
    pending: Sequence[Event]
    """The events that were read but not applied yet, in order."""


class _FileStamp(NamedTuple):
    """Identifies the content of a log up to its size at one time."""

    inode: int
    size: int
    tail: bytes


def save_replay(run: RunDir, replay: Replay) -> None:
    """Replace the run's cache atomically."""
    stamps = {path.name: _stamp(path) for path in replay.source.paths}
    data = io.BytesIO()
    _Pickler(data, run.path).dump((stamps, replay))
    run.replay_cache.parent.mkdir(exist_ok=True)
    encoded = base64.b64encode(zlib.compress(data.getvalue())).decode()
    write_atomic(run.replay_cache, f"{code_fingerprint()}\n{encoded}\n")


def load_replay(run: RunDir) -> Replay | None:
    """Return the cached replay if it is valid and exclusively this user's."""
    try:
        with run.replay_cache.open("rb") as file:
            stat = os.fstat(file.fileno())
            others_can_write = stat.st_uid != os.geteuid() or stat.st_mode & 0o022
            if others_can_write:
                return None
            if file.readline().strip() != code_fingerprint().encode():
                return None
            data = zlib.decompress(base64.b64decode(file.read()))  # This verifies a checksum.
        stamps, replay = _Unpickler(data, run.path).load()
        is_same_run = isinstance(replay, Replay) and replay.state.manifest == run.manifest()
        is_valid = is_same_run and _have_only_grown(run, stamps)
    except Exception:  # Unpickling can raise any exception, and a full replay gives the same result.
        return None
    if not is_valid:
        return None
    replay.source.forget_read_times()
    return Replay(*replay)


@functools.cache
def code_fingerprint() -> str:
    """Hash the replay code, the Python version and the time zone."""
    root = Path(__file__).parents[2]
    digest = hashlib.blake2b(f"{sys.version_info[:2]} {time.tzname}".encode(), digest_size=16)
    for module in CACHED_MODULES:
        path = root.joinpath(*module.split("."))
        for source in sorted(path.rglob("*.py")) or [path.with_suffix(".py")]:
            digest.update(source.read_bytes())
    return digest.hexdigest()


def _stamp(path: Path, size: int | None = None) -> _FileStamp:
    """Identify a file's content up to ``size``, by default its current size."""
    with path.open("rb", buffering=0) as file:
        stat = os.fstat(file.fileno())
        if size is None:
            size = stat.st_size
        length = min(size, TAIL_BYTES)
        tail = os.pread(file.fileno(), length, size - length)
        return _FileStamp(stat.st_ino, size, tail)


def _have_only_grown(run: RunDir, stamps: Mapping[str, _FileStamp]) -> bool:
    """Return True if no log was replaced, truncated or rotated. Raises OSError if one was deleted."""
    rotated = {name for name in os.listdir(run.path) if unrotated_name(name) in stamps} - stamps.keys()
    return not rotated and all(_stamp(run.path / name, stamp.size) == stamp for name, stamp in stamps.items())


class _Pickler(pickle.Pickler):
    """Stores paths relative to the run directory, which each reader may reach through a different path."""

    def __init__(self, file: io.BytesIO, folder: Path) -> None:
        super().__init__(file)
        self._folder = folder

    def persistent_id(self, obj: object) -> str | None:
        return str(obj.relative_to(self._folder)) if isinstance(obj, Path) else None

    def reducer_override(self, obj: object) -> Any:
        """Store an enum member by its value. Some Python versions use ``getattr``, which a cache may not call."""
        return (type(obj), (obj.value,)) if isinstance(obj, enum.Enum) else NotImplemented


class _Unpickler(pickle.Unpickler):
    """Restores only the classes that a replay consists of."""

    def __init__(self, data: bytes, folder: Path) -> None:
        super().__init__(io.BytesIO(data))
        self._folder = folder

    def persistent_load(self, pid: str) -> Path:
        return self._folder / pid

    def find_class(self, module: str, name: str) -> object:
        if (module, name) in STANDARD_OBJECTS:
            return super().find_class(module, name)
        if any(f"{module}.".startswith(f"{allowed}.") for allowed in CACHED_MODULES):
            found = getattr(sys.modules.get(module), name, None)
            if isinstance(found, type) and found.__module__ == module:
                return found
        raise pickle.UnpicklingError(f"{module}.{name} is not allowed in a replay cache")
