"""Train and then release the GPU memory, like a script that evaluates or generates afterwards.

Usage: ``torchrun --nproc-per-node 2 two_trainings.py FOLDER``. Each rank writes how much memory was not released.
"""

import gc
import os
import sys
from pathlib import Path

import torch

SIZE = 4096


def train(device: str) -> None:
    weight = torch.nn.Parameter(torch.zeros(SIZE, SIZE, device=device))
    optimizer = torch.optim.AdamW([weight])
    for _ in range(5):
        weight.sum().backward()
        optimizer.step()


def in_use() -> int:
    """Bytes of tensors."""
    if torch.cuda.is_available():
        return int(torch.cuda.memory_allocated())
    return sum(each.nbytes for each in gc.get_objects() if type(each) in (torch.Tensor, torch.nn.Parameter))


if __name__ == "__main__":
    rank = int(os.environ["LOCAL_RANK"])
    if torch.cuda.is_available():
        torch.cuda.set_device(rank)
    train("cuda" if torch.cuda.is_available() else "cpu")
    gc.collect()
    Path(sys.argv[1], f"{rank}.left").write_text(f"{in_use()}")
