"""Store a partial replay of a run's logs, so that a later reader has to replay only the rest.

The cache is plain data (`state_encoding.py`), which all users and all versions of the kit share. It is ignored unless
it was made from the same event files, which may only have grown since. A user who cannot write to the run directory
keeps any update in a private folder.
"""

from __future__ import annotations

import base64
import hashlib
import json
import os
import time
import zlib
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from launcher.common.events.event_types import Event
from launcher.common.files import exists_in_listing, write_atomic
from launcher.common.logs import ignore_errors
from launcher.run.directory import RunDir
from launcher.tracking import state_encoding
from launcher.tracking.logs.event_stream import LogPosition, is_text_log, unrotated_name
from launcher.tracking.state.event_handlers import MonitorNotice
from launcher.tracking.state.run_state import RunState

#: Increase this only if a released cache would give other figures than a full replay. Every stored run is then read
#: again from its start.
CACHE_FORMAT = 1
#: A log counts as unchanged if this many bytes before the cached position are the same.
TAIL_BYTES = 512
#: Saving a private cache deletes those that are older than this.
PRIVATE_CACHE_SECONDS = 30 * 86400.0


class Replay(NamedTuple):
    """The result of applying a run's events up to some point in time."""

    positions: Mapping[str, LogPosition]
    """How far each log was read, by file name."""
    state: RunState
    notices: Sequence[MonitorNotice]
    pending: Sequence[Event]
    """The events that were read but not applied yet, in order."""


class _StoredReplay(NamedTuple):
    positions: Mapping[str, LogPosition]
    content: str
    """The other fields of the `Replay`, still encoded and compressed."""

    @property
    def bytes_read(self) -> int:
        return sum(position.offset for position in self.positions.values())


def shared_cache_path(run: RunDir) -> Path:
    return run.groups / f"replay-{CACHE_FORMAT}.json"


def private_cache_path(run: RunDir) -> Path:
    folder = Path(os.environ.get("XDG_CACHE_HOME") or os.path.expanduser("~/.cache"), "torchft-slurm-kit")
    return folder / f"{run.name}-{_digest(bytes(run.path.resolve()))}-replay-{CACHE_FORMAT}.json"


def save_replay(run: RunDir, replay: Replay) -> None:
    """Replace the run's cache atomically, or this user's if the run is another user's or read-only."""
    content = json.dumps(state_encoding.encode([replay.state, replay.notices, replay.pending]), separators=(",", ":"))
    stored = {
        "positions": replay.positions,
        "digest": _digest_of_inputs(run, _without_text_logs(replay.positions)),
        "content": base64.b64encode(zlib.compress(content.encode())).decode(),
    }
    if run.other_owner or not os.access(run.path, os.W_OK):
        path = private_cache_path(run)
        path.parent.mkdir(0o700, parents=True, exist_ok=True)
        _delete_old_caches(path.parent)
    else:
        path = shared_cache_path(run)
        path.parent.mkdir(exist_ok=True)
    write_atomic(path, json.dumps(stored) + "\n")


def _delete_old_caches(folder: Path) -> None:
    for path in folder.glob("*-replay-*.json*"):
        with ignore_errors(FileNotFoundError):  # Another command has just deleted it.
            if time.time() - path.stat().st_mtime > PRIVATE_CACHE_SECONDS:
                path.unlink()


def load_replay(run: RunDir) -> Replay | None:
    """Return the furthest replay that is valid for the run's logs."""
    for cache in sorted(_read_caches(run), key=lambda cache: cache.bytes_read, reverse=True):
        with ignore_errors(Exception):  # The content can be anything, and a full replay gives the same result.
            data = json.loads(zlib.decompress(base64.b64decode(cache.content)))  # This verifies a checksum.
            state, notices, pending = state_encoding.decode(data, run.manifest())
            if isinstance(state, RunState):
                return Replay(cache.positions, state, notices, pending)
    return None


def has_only_unusable_caches(run: RunDir) -> bool:
    """Return True if the run's history is cached only in another format, or for other logs."""
    return any(run.groups.glob("replay*")) and not _read_caches(run)


def _read_caches(run: RunDir) -> list[_StoredReplay]:
    caches = [_read_cache(run, shared_cache_path(run)), _read_cache(run, private_cache_path(run))]
    return [cache for cache in caches if cache is not None]


def _read_cache(run: RunDir, path: Path) -> _StoredReplay | None:
    """Return a cache unless it is unreadable, or a log was rotated, or an event file was deleted or changed."""
    if not exists_in_listing(path):
        return None
    with ignore_errors(OSError, ValueError, TypeError, KeyError, AttributeError):
        stored = json.loads(path.read_bytes())
        positions = {name: LogPosition(*values) for name, values in stored["positions"].items()}
        logs = {name for name in os.listdir(run.path) if name in positions or unrotated_name(name) in positions}
        # The digest of version 2.0.0 includes the text logs.
        digests = (_digest_of_inputs(run, inputs) for inputs in (_without_text_logs(positions), positions))
        if logs <= positions.keys() and stored["digest"] in digests:
            return _StoredReplay(positions, stored["content"])
    return None


def _without_text_logs(positions: Mapping[str, LogPosition]) -> dict[str, LogPosition]:
    """Omit the logs that may be links into a clone, which can be deleted, or be private to its owner."""
    return {name: position for name, position in positions.items() if not is_text_log(name)}


def _digest_of_inputs(run: RunDir, positions: Mapping[str, LogPosition]) -> str:
    """Identify the manifest and the logs up to their positions by content, so that a copy of the run matches too."""
    parts = [run.manifest_path.read_bytes(), json.dumps(positions).encode()]
    for name, position in positions.items():
        length = min(position.offset, TAIL_BYTES)
        with (run.path / name).open("rb", buffering=0) as file:
            parts.append(os.pread(file.fileno(), length, position.offset - length))
    return _digest(b"".join(parts))


def _digest(data: bytes) -> str:
    return hashlib.blake2b(data, digest_size=8).hexdigest()


def claim_stale_cache(run: RunDir, max_age: float) -> bool:
    """Take over the next update of the run's cache if no other process has updated or claimed it for ``max_age``."""
    with ignore_errors(OSError), shared_cache_path(run).open("ab") as file:  # Opening bypasses NFS's attribute cache.
        if time.time() - os.fstat(file.fileno()).st_mtime > max_age:
            os.utime(file.fileno())
            return True
    return False
