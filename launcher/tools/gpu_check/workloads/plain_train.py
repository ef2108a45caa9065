"""A plain torchrun script that does not use the launcher: ``torchrun --nproc-per-node 2 plain_train.py FOLDER``.

It saves every ten steps and resumes from the latest save. Creating a file named ``sleep`` in FOLDER makes the last
rank hang. Collectives time out after ten minutes, as with NCCL, or after ``--limit`` seconds.
"""

import argparse
import os
import time
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path

import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

SAVE_EVERY = 10
STEP_INTERVAL_SECONDS = 0.2


def main(after_step: Callable[[], None] = lambda: None) -> None:
    parser = argparse.ArgumentParser()
    parser.add_argument("folder", type=Path)
    parser.add_argument("--limit", type=float, default=600.0)
    options = parser.parse_args()
    folder = options.folder

    is_on_gpu = torch.cuda.is_available()
    dist.init_process_group("nccl" if is_on_gpu else "gloo", timeout=timedelta(seconds=options.limit))
    rank = dist.get_rank()
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"])) if is_on_gpu else torch.device("cpu")
    if is_on_gpu:
        torch.cuda.set_device(device)
    model = DistributedDataParallel(torch.nn.Linear(256, 256).to(device))
    optimizer = torch.optim.AdamW(model.parameters())

    step, saved = 0, folder / "checkpoint.pt"
    if saved.exists():
        state = torch.load(saved, map_location=device, weights_only=True)
        step = state["step"]
        model.load_state_dict(state["model"])
        optimizer.load_state_dict(state["optimizer"])
    (folder / f"{rank}.pid").write_text(f"{os.getpid()}")

    while True:
        if rank == dist.get_world_size() - 1:
            hang_if_requested(folder)
        loss = model(torch.randn(32, 256, device=device)).square().mean()
        optimizer.zero_grad()
        loss.backward()
        optimizer.step()
        step += 1
        after_step()

        if rank == 0:
            print(f"step {step} loss: {loss.item():.4f}", flush=True)
            if step % SAVE_EVERY == 0:
                state = {"step": step, "model": model.state_dict(), "optimizer": optimizer.state_dict()}
                torch.save(state, folder / "new.pt")
                (folder / "new.pt").rename(saved)
            with (folder / "steps").open("a") as steps:
                print(time.time(), step, file=steps)
        time.sleep(STEP_INTERVAL_SECONDS)


def hang_if_requested(folder: Path) -> None:
    """Hang if the file ``sleep`` exists, deleting it so that a restart does not hang."""
    if (folder / "sleep").exists():
        (folder / "sleep").unlink()
        time.sleep(24 * 3600)


if __name__ == "__main__":
    main()
