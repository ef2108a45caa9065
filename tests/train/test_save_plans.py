"""A save that reuses the plan of an earlier one is complete and loads, whatever happened in between."""

from __future__ import annotations

import errno
import os
import shutil
import time
from collections.abc import Callable
from contextlib import AbstractContextManager, nullcontext
from functools import partial
from pathlib import Path
from unittest.mock import patch

import pytest
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Replicate, Shard, distribute_tensor

from launcher.checkpoints.on_disk import checkpoint_problem
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train import checkpoint
from launcher.train.gradients.shards import local_shard
from launcher.train.save_plans import CachingPlanner
from tests.support.rank_processes import run_on_ranks
from tests.support.real_groups import Rank, run_groups
from tests.support.waiting import eventually

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

State = dict[str, torch.Tensor]


class Saver:
    """One of two ranks that save sharded, replicated and private tensors, with other values in each step."""

    def __init__(self, folder: Path) -> None:
        checkpoint.MAX_SAVE_TRIES = 1
        self.folder = folder
        self.step = 0
        self.mesh = init_device_mesh("cpu", (2,))
        self._checkpointer = checkpoint.AsyncCheckpointer(folder, 0, {}, RankSettings())

    def next_state(self) -> State:
        self.step += 1
        return {
            "step": torch.tensor(self.step),
            "model.a": self.distribute((5, 4)),
            "model.b": self.distribute((5, 4)) + 100,
            f"stage.{dist.get_rank()}": torch.full((3,), float(self.step)),
        }

    def distribute(self, shape: tuple[int, int], placement: Shard | Replicate | None = None) -> torch.Tensor:
        values = torch.arange(float(shape[0] * shape[1])).view(shape) + self.step
        return distribute_tensor(values, self.mesh, [placement or Shard(0)])

    def save(self, state: State) -> str:
        """Save and load ``state``, and return "failed", "planned" or "reused"."""
        plan = dcp.DefaultSavePlanner.create_local_plan
        with patch.object(dcp.DefaultSavePlanner, "create_local_plan", autospec=True, side_effect=plan) as planning:
            assert self._checkpointer.save(self.step, state)
            self._checkpointer.wait(60)
        dist.barrier()
        path = self.folder / f"step-{self.step}"
        if not path.exists():
            return "failed"

        assert checkpoint_problem(path) is None
        metadata = dcp.FileSystemReader(path).read_metadata().state_dict_metadata
        loaded = {name: torch.zeros_like(tensor) for name, tensor in state.items()}
        checkpoint.load(loaded, path)
        for name, tensor in state.items():
            assert local_shard(loaded[name]).equal(local_shard(tensor)), name
            assert (metadata[name].size, metadata[name].properties.dtype) == (tensor.shape, tensor.dtype), name
        return "planned" if planning.called else "reused"


def save_changing_states(folder: Path, rank: int) -> list[str]:
    saver = Saver(folder)
    changes: list[Callable[[], State]] = [
        dict,
        lambda: {"optimizer.new": saver.distribute((4, 2))},
        lambda: {"optimizer.new": saver.distribute((6, 2))},
        lambda: {"optimizer.new": saver.distribute((6, 2), Shard(1))},
        lambda: {"optimizer.new": saver.distribute((6, 2), Shard(1)).bfloat16()},
        dict,
        lambda: {"only.on.rank.1": torch.ones(2)} if rank == 1 else {},
    ]
    return [saver.save(saver.next_state() | change()) for change in changes for _ in range(2)]


def test_each_change_of_the_state_on_any_rank_is_planned_once(tmp_path: Path) -> None:
    assert run_on_ranks(2, partial(save_changing_states, tmp_path)) == [["planned", "reused"] * 7] * 2


#: Functions that can fail in one rank, and that rank.
FAULTS = {
    "directory": (checkpoint.RunDirFileSystem, "mkdir", 1),
    "global plan": (CachingPlanner, "create_global_plan", 0),
    "final plan": (CachingPlanner, "finish_plan", 1),
    "shard": (os, "fsync", 1),
    "metadata": (dcp.FileSystemWriter, "finish", 0),
}


def inject(fault: str) -> AbstractContextManager[object]:
    owner, name, rank = FAULTS[fault]
    return patch.object(owner, name, side_effect=OSError(errno.EIO, "")) if rank == dist.get_rank() else nullcontext()


def save_around_faults(folder: Path, _: int) -> dict[str, list[str]]:
    outcomes = {}
    for fault in FAULTS:
        saver = Saver(folder / fault)
        outcomes[fault] = []
        # The fault hits the first save, a repeated save, and the first save of a larger state.
        for added in ({}, {}, {"optimizer.new": torch.ones(2)}):
            with inject(fault):
                assert saver.save(saver.next_state() | added) == "failed"
            outcomes[fault].append(saver.save(saver.next_state() | added))
    return outcomes


def test_save_after_a_failure_on_one_rank_is_complete(tmp_path: Path) -> None:
    without_plan = ["planned", "reused", "planned"]
    expected = dict.fromkeys(["directory", "global plan", "final plan"], without_plan)
    expected |= dict.fromkeys(["shard", "metadata"], ["reused"] * 3)
    assert run_on_ranks(2, partial(save_around_faults, tmp_path)) == [expected] * 2


def save_over_interrupted_save(folder: Path, rank: int) -> list[str]:
    saver = Saver(folder)
    outcomes = [saver.save(saver.next_state())]
    if rank == 0:  # A killed save of the next step left the old metadata and truncated shards.
        part = shutil.copytree(folder / "step-1", folder / "step-2-0.part")
        for shard in part.glob("*.distcp"):
            os.truncate(shard, 100)
    dist.barrier()
    return [*outcomes, saver.save(saver.next_state())]


def test_save_replaces_the_files_of_an_interrupted_save(tmp_path: Path) -> None:
    assert run_on_ranks(2, partial(save_over_interrupted_save, tmp_path)) == [["planned", "reused"]] * 2


def save_before_and_after_heal(rank: Rank) -> tuple[str, str]:
    """Let group 1 save, heal, train and save again. Return the trained state's hash and that of the loaded one."""
    model = rank.components.model
    has_trained = rank.folder / "has-trained"
    saver = checkpoint.AsyncCheckpointer(rank.folder / f"saves-{rank.group}", 0, {}, RankSettings())

    def save(step: int) -> None:
        assert saver.save(step, model.named_state(step, 0))
        saver.wait(60)

    def wait_for_joiner(step: int) -> None:
        if step > 0 and rank.membership.manager.num_participants() == 1:
            has_trained.touch()
            time.sleep(0.2)
        if rank.membership.manager.num_participants() == 2 and not joined_at:
            joined_at.append(step)
            rank.components.config.training.steps = step + 2

    joined_at: list[int] = []
    save(0)
    if rank.group == 1:
        eventually(has_trained.exists, 60, "the first group has trained alone")
    steps = rank.train(wait_for_joiner)
    assert joined_at[0] > 0
    with patch.object(dcp.DefaultSavePlanner, "create_local_plan", side_effect=AssertionError("planned again")):
        save(steps)

    trained = rank.state_hash()
    model.load(saver.folder / "step-0")
    assert rank.state_hash() != trained
    model.load(saver.folder / f"step-{steps}")
    return trained, rank.state_hash()


def test_save_after_a_heal_contains_the_healed_state(tmp_path: Path) -> None:
    flags = "--training.steps=1000", "--training.batch_schedule=elastic", "--checkpoint.no_enable"
    source, healed = run_groups(tmp_path, save_before_and_after_heal, *flags, start_wait=0)
    assert healed == source
    assert all(trained == loaded for trained, loaded in healed)


def save_in_turns(folder: Path, _: int) -> list[str]:
    first, second = Saver(folder / "first"), Saver(folder / "second")
    turns = [(first, {}), (second, {"optimizer.new": torch.ones(2)})] * 2
    return [saver.save(saver.next_state() | added) for saver, added in turns]


def test_checkpointers_of_one_process_keep_separate_plans(tmp_path: Path) -> None:
    assert run_on_ranks(2, partial(save_in_turns, tmp_path)) == [["planned", "planned", "reused", "reused"]] * 2


def list_broadcasts(folder: Path, _: int) -> str:
    saver = Saver(folder)
    state = saver.next_state()
    checkpointer = checkpoint.AsyncCheckpointer(folder, 0, {}, RankSettings())
    with patch.object(dist, "broadcast_object_list", wraps=dist.broadcast_object_list) as broadcast:
        checkpointer.save(1, state)
        checkpointer.wait(60)
    return str(broadcast.call_args_list)


def test_ranks_do_not_receive_the_metadata_of_all_shards(tmp_path: Path) -> None:
    _, received = run_on_ranks(2, partial(list_broadcasts, tmp_path))
    assert "Metadata(" in received
    assert "model.a" not in received
