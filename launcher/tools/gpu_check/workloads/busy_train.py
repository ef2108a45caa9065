"""A plain torchrun script that trains on request, for measuring the overhead of the launcher's hooks.

Usage: ``torchrun --nproc-per-node 2 busy_train.py FOLDER WIDTH ROWS STEPS``. WIDTH is the layer width and ROWS the
batch size. Whenever ``FOLDER/go`` appears, the script runs STEPS steps, then writes the wall time per step and the CPU
time of all ranks to ``FOLDER/took``.
"""

import os
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

#: Steps at the start of each turn that are not timed.
WARMUP_STEPS = 3


def main(folder: Path, width: int, rows: int, steps: int) -> None:
    is_on_gpu = torch.cuda.is_available()
    if is_on_gpu:
        torch.cuda.set_device(int(os.environ["LOCAL_RANK"]))
        torch.set_default_device("cuda")
    dist.init_process_group("nccl" if is_on_gpu else "gloo")
    is_first = dist.get_rank() == 0
    layers = [layer for _ in range(4) for layer in (torch.nn.Linear(width, width), torch.nn.GELU())]
    model = DistributedDataParallel(torch.nn.Sequential(*layers))
    optimizer = torch.optim.AdamW(model.parameters())

    while True:
        if is_first:
            wait_for(folder / "go")
        dist.barrier()
        for number in range(WARMUP_STEPS + steps):
            if number == WARMUP_STEPS:
                start = time.perf_counter(), time.process_time()
            loss = model(torch.randn(rows, width)).square().mean()
            optimizer.zero_grad()
            loss.backward()
            optimizer.step()
        loss.item()  # Waits for the GPU.
        seconds = time.perf_counter() - start[0]
        cpu_seconds = torch.tensor(time.process_time() - start[1], dtype=torch.float64)
        dist.all_reduce(cpu_seconds)
        if is_first:
            print(f"loss: {loss.item():.4f}", flush=True)
            (folder / "new").write_text(f"{seconds / steps} {cpu_seconds.item() / steps}")
            (folder / "new").rename(folder / "took")


def wait_for(file: Path) -> None:
    """Block until ``file`` exists, and delete it."""
    while not file.exists():
        time.sleep(0.01)
    file.unlink()


if __name__ == "__main__":
    main(Path(sys.argv[1]), *map(int, sys.argv[2:]))
