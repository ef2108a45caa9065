"""Sends SIGTERM to a group's last rank once it reads the data of the step ``LEAVE_STEP``.

The trainer loads this module with ``--experimental.custom_import``.
"""

from __future__ import annotations

import os
import signal

import torch

from launcher.train.step.micro_batches import MicroBatchLoader

take = MicroBatchLoader.take


def signal_and_take(batches: MicroBatchLoader, step: int, number: int) -> torch.Tensor:
    is_last_rank = int(os.environ["RANK"]) == int(os.environ["WORLD_SIZE"]) - 1
    if is_last_rank and step == int(os.environ["LEAVE_STEP"]):
        signal.raise_signal(signal.SIGTERM)
    return take(batches, step, number)


MicroBatchLoader.take = signal_and_take
