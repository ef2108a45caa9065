"""Train and then release the GPU memory, like a script that evaluates or generates afterwards.

Usage: ``torchrun --nproc-per-node 2 release_memory.py FOLDER``. Each rank writes the bytes that remain allocated to
``FOLDER/<local rank>.left``.
"""

import gc
import os
import sys
from pathlib import Path

import torch

WIDTH = 4096


def train(device: str) -> None:
    """Run five optimizer steps on a weight that is unreachable afterwards."""
    weight = torch.nn.Parameter(torch.zeros(WIDTH, WIDTH, device=device))
    optimizer = torch.optim.AdamW([weight])
    for _ in range(5):
        weight.sum().backward()
        optimizer.step()


def allocated_bytes() -> int:
    """Return the size of all tensors on the GPU, or in host memory if there is no GPU."""
    if torch.cuda.is_available():
        return int(torch.cuda.memory_allocated())
    return sum(each.nbytes for each in gc.get_objects() if type(each) in (torch.Tensor, torch.nn.Parameter))


if __name__ == "__main__":
    rank = int(os.environ["LOCAL_RANK"])
    if torch.cuda.is_available():
        torch.cuda.set_device(rank)
    train("cuda" if torch.cuda.is_available() else "cpu")
    gc.collect()
    Path(sys.argv[1], f"{rank}.left").write_text(f"{allocated_bytes()}")
