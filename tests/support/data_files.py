"""Write small token files and checkpoints."""

from __future__ import annotations

import pickle
import struct
from collections.abc import Sequence
from pathlib import Path
from types import SimpleNamespace


def write_tokens(name: Path, *documents: Sequence[int]) -> None:
    """Write the token files ``name.bin`` and ``name.idx``, with two bytes per token."""
    name.parent.mkdir(parents=True, exist_ok=True)
    lengths = [len(document) for document in documents]
    starts = [2 * sum(lengths[:number]) for number in range(len(lengths))]
    tokens = [token for document in documents for token in document]
    count = len(documents)
    Path(f"{name}.bin").write_bytes(struct.pack(f"<{len(tokens)}H", *tokens))
    Path(f"{name}.idx").write_bytes(
        b"MMIDIDX\0\0"
        + struct.pack("<QBQQ", 1, 8, count, count + 1)
        + struct.pack(f"<{count}i", *lengths)
        + struct.pack(f"<{count}q", *starts)
        + struct.pack(f"<{count + 1}q", *range(count + 1))
    )


def write_checkpoint(folder: Path, tensor: str = "model.a") -> None:
    """Write a minimal checkpoint that looks complete, with one shard of five bytes."""
    folder.mkdir(parents=True)
    shard = SimpleNamespace(relative_path="__0_0.distcp", offset=2, length=3)
    metadata = SimpleNamespace(state_dict_metadata={tensor: None}, storage_data={tensor: shard})
    (folder / ".metadata").write_bytes(pickle.dumps(metadata))
    (folder / "__0_0.distcp").write_bytes(bytes(5))
