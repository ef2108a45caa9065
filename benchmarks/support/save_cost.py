"""Measure the CPU time of checkpoint saves in rank 0 of a large group. See ``benchmarks/host_time.py``.

The tensors are tiny, because the Python code depends only on their number. torch's fake process group stands for the
other ranks, whose messages are derived from those of rank 0.
"""

from __future__ import annotations

import gc
import pickle
import tempfile
import time
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from unittest.mock import patch

import torch
import torch.distributed as dist
from torch.distributed.checkpoint.metadata import MetadataIndex
from torch.distributed.checkpoint.planner import SavePlan, WriteItem
from torch.distributed.checkpoint.storage import WriteResult
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Shard

from launcher.common.events.event_types import Event
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.checkpoint import AsyncCheckpointer

SAVE_TIMEOUT_SECONDS = 600
#: The shapes of a Llama's weights, outside and inside its layers.
OUTER_SHAPES = {"tok_embeddings": (8192, 512), "norm": (512,), "output": (8192, 512)}
LAYER_SHAPES = {
    "attention.wq": (512, 512),
    "attention.wk": (64, 512),
    "attention.wv": (64, 512),
    "attention.wo": (512, 512),
    "feed_forward.w1": (1792, 512),
    "feed_forward.w2": (512, 1792),
    "feed_forward.w3": (1792, 512),
    "attention_norm": (512,),
    "ffn_norm": (512,),
}

Message = SavePlan | list[WriteResult]


def list_weights(layers: int) -> dict[str, tuple[int, ...]]:
    inner = {f"layers.{layer}.{name}": shape for layer in range(layers) for name, shape in LAYER_SHAPES.items()}
    return OUTER_SHAPES | inner


def build_state(layers: int, ranks: int) -> dict[str, torch.Tensor]:
    """Return rank 0's part of the weights and of Adam's state. Each shard has one column."""
    mesh = init_device_mesh("cpu", (ranks,))
    state = {"step": torch.tensor(0)}
    for name, (rows, *columns) in list_weights(layers).items():
        for key in (f"model.{name}", f"optimizer.{name}.exp_avg", f"optimizer.{name}.exp_avg_sq"):
            shard = torch.zeros(rows // ranks, *(1 for _ in columns))
            state[key] = DTensor.from_local(shard, mesh, [Shard(0)], run_check=False)
        state[f"optimizer.{name}.step"] = torch.tensor(0.0)
    return state


class OtherRanks:
    """Answers rank 0's gathers. Unpickling the answers is rank 0's work, but creating them is not."""

    def __init__(self, state: Mapping[str, torch.Tensor]) -> None:
        self._rows = {name: len(tensor.to_local()) for name, tensor in state.items() if isinstance(tensor, DTensor)}
        self._answers: dict[tuple[type, bool], list[bytes]] = {}
        self.own_seconds = 0.0
        """The CPU time spent creating answers."""

    def gather_object(self, obj: Message, object_gather_list: list[Message], **_: object) -> None:
        kind = type(obj), bool(obj.items if isinstance(obj, SavePlan) else obj)
        if kind not in self._answers:
            started = time.process_time()
            self._answers[kind] = [pickle.dumps(self._answer(obj, rank)) for rank in range(1, dist.get_world_size())]
            self.own_seconds += time.process_time() - started
        object_gather_list[:] = [obj, *map(pickle.loads, self._answers[kind])]

    def _answer(self, message: Message, rank: int) -> Message:
        if isinstance(message, SavePlan):
            return replace(message, items=[self._move_item(item, rank) for item in message.items])
        shards = [result for result in message if result.index.fqn in self._rows]
        return [replace(result, index=self._move_index(result.index, rank)) for result in shards]

    def _move_item(self, item: WriteItem, rank: int) -> WriteItem:
        if item.index.fqn not in self._rows:
            return item
        index = self._move_index(item.index, rank)
        assert item.tensor_data is not None
        assert index.offset is not None
        chunk = replace(item.tensor_data.chunk, offsets=index.offset)
        return replace(item, index=index, tensor_data=replace(item.tensor_data, chunk=chunk))

    def _move_index(self, index: MetadataIndex, rank: int) -> MetadataIndex:
        assert index.offset is not None
        return replace(index, offset=torch.Size([rank * self._rows[index.fqn], *index.offset[1:]]))


def measure_saves(layers: int, ranks: int, saves: int) -> list[float]:
    """Return the CPU seconds of each save. Call this in a new process."""
    torch.set_num_threads(1)
    dist.init_process_group("fake", rank=0, world_size=ranks)
    state = build_state(layers, ranks)
    others = OtherRanks(state)
    seconds = []
    with (
        tempfile.TemporaryDirectory() as folder,
        patch.object(dist, "new_group", return_value=dist.group.WORLD),
        patch.object(dist, "gather_object", others.gather_object),
    ):
        checkpointer = AsyncCheckpointer(Path(folder, "checkpoint"), 0, state, RankSettings())
        events: list[Event] = []
        checkpointer.record_event = events.append
        gc.collect()
        gc.freeze()  # As a rank does before its first step.
        for step in range(1, saves + 1):
            started = time.process_time() - others.own_seconds
            checkpointer.save(step, state)
            checkpointer.wait(SAVE_TIMEOUT_SECONDS)
            seconds.append(round(time.process_time() - others.own_seconds - started, 2))
            if not (checkpointer.folder / f"step-{step}").is_dir():
                raise RuntimeError(f"step {step} was not saved: {events}")
    return seconds
