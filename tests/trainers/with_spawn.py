"""A trainer that spawns its own ranks, like PyTorch's ImageNet example: ``python with_spawn.py FOLDER STEPS``.

A killed rank leaves behind a rendezvous file, shared memory and locks, each of which would block the next attempt.
"""

import os
import sys
import time
from multiprocessing import resource_tracker, shared_memory

import before_torch  # noqa: F401
import hits
import torch
import torch.distributed as dist
from torch.utils.file_baton import FileBaton

RANKS = 2


def train(rank: int) -> None:
    folder, steps = sys.argv[1], int(sys.argv[2])
    dist.init_process_group("gloo", init_method=f"file://{folder}/meeting", rank=rank, world_size=RANKS)
    if rank == 0:
        index = shared_memory.SharedMemory(f"of-{os.path.basename(folder)}", create=True, size=99)
        resource_tracker.unregister(index._name, "shared_memory")
        os.makedirs(f"{folder}/mine", exist_ok=True)
    lock = FileBaton(f"{folder}/lock.{rank}")
    assert lock.try_acquire() or lock.wait()

    torch.manual_seed(0)
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64))
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    first_step = 0
    if os.path.exists(f"{folder}/ckpt.pt"):
        saved = torch.load(f"{folder}/ckpt.pt")
        model.load_state_dict(saved["model"])
        first_step = saved["step"]

    for step in range(first_step, steps):
        if step % 20 == 0 and step > first_step and rank == 0:
            torch.save({"model": model.state_dict(), "step": step}, f"{folder}/ckpt.pt")
        hits.send_scheduled_signals(folder, step, rank)
        loss = model(torch.randn(8, 64)).square().mean()
        loss.backward()
        optimizer.step()
        optimizer.zero_grad()
        if rank == 0:
            print(f"step {step}: loss {loss.item():.4f}", flush=True)
        time.sleep(0.03)
    lock.release()
    if rank == 0:
        index.unlink()
    dist.destroy_process_group()


if __name__ == "__main__":
    torch.multiprocessing.spawn(train, nprocs=RANKS)
