"""Read the files that W&B writes in offline mode."""

from __future__ import annotations

import json
import struct
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any


def records(path: Path) -> Iterator[Any]:
    """Yield the records of a ``.wandb`` file, which uses LevelDB's log format with blocks of 32 KiB."""
    from wandb.proto import wandb_internal_pb2

    data, offset, payload = path.read_bytes(), 7, b""
    assert data[:4] == b":W&B"
    while offset + 7 <= len(data):
        left = 32768 - offset % 32768
        if left < 7:
            offset += left
            continue
        length, kind = struct.unpack_from("<HB", data, offset + 4)
        payload += data[offset + 7 : offset + 7 + length]
        offset += 7 + length
        if kind in (1, 4):  # a full record, or the last part of one
            record = wandb_internal_pb2.Record()
            record.ParseFromString(payload)
            payload = b""
            yield record


def config_of(run_records: Iterable[Any]) -> dict[str, Any]:
    """Return the run's config after all updates."""
    updates = [(r.run.config if r.HasField("run") else r.config).update for r in run_records]
    return {item.key: json.loads(item.value_json) for items in updates for item in items}
