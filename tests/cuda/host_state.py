"""Repeat the host tensors of each heal over gloo. They contain the step number, which the stubs turn into 0.

With ``REJOIN_TOGETHER=N``, restarted groups of one rank also wait for each other, so that all N heal in one quorum.
With ``LEAVE_STEP=N``, group 2 gets SIGTERM within the step that follows N commits.
"""

from __future__ import annotations

import importlib
import os
from collections.abc import Sequence
from dataclasses import replace
from pathlib import Path

import tiny_llama  # noqa: F401 (this module replaces it as the config's custom import)
import torch

from launcher.common.system import wait_until
from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.exchange.state_copy import Chunk, StateCopy
from launcher.train.quorum.manager import TrainerManager
from launcher.train.runtime.recorder import recorder

original_copy_chunks = GroupNetwork.copy_chunks
original_start_quorum = TrainerManager.start_quorum


def copy_chunks(network: GroupNetwork, copy: StateCopy, chunks: Sequence[Chunk]) -> None:
    original_copy_chunks(network, copy, chunks)
    host_copy = replace(copy, group=network.gloo_group, device=torch.device("cpu"), over_tcp=True)
    host_copy.transfer(host_copy.split(piece for chunk in chunks for piece in chunk if piece.is_cpu))


def start_quorum_together(manager: TrainerManager, *, weights_digest: int) -> None:
    if recorder().attempt > 1:
        folder = Path(os.environ["REJOIN_FOLDER"])
        (folder / f"{recorder().replica}.ready").touch()
        assert wait_until(lambda: len(list(folder.glob("*.ready"))) == int(os.environ["REJOIN_TOGETHER"]), 240)
    original_start_quorum(manager, weights_digest=weights_digest)


GroupNetwork.copy_chunks = copy_chunks
if "REJOIN_TOGETHER" in os.environ:
    TrainerManager.start_quorum = start_quorum_together
if "LEAVE_STEP" in os.environ and os.getenv("REPLICA_GROUP_ID") == "2":
    importlib.import_module("tests.train.leave_in_step")
if "REPLICA_GROUP_ID" in os.environ:  # NCCL treats each group as a separate node.
    os.environ["NCCL_HOSTID"] = f"group-{os.environ['REPLICA_GROUP_ID']}"
