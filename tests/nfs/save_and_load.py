"""Rank 0 overwrites checkpoints, and after a barrier every rank prints the steps that different readers find."""

import subprocess
import time

import torch
import torch.distributed as dist
from safetensors.torch import load_file, save_file

dist.init_process_group("gloo")
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.Adam(model.parameters())
open_files = []
for step in range(1, 16):
    model(torch.ones(64)).sum().backward()
    optimizer.step()
    time.sleep(0.2)
    if step % 5:
        continue
    if dist.get_rank() == 0:
        state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
        torch.save(state, "last.pt")
        torch.save(state, "held.pt")
        save_file({**model.state_dict(), "step": torch.tensor(step)}, "model.safetensors")
        with open("step.txt", "w") as file:
            file.write(str(step))
    dist.barrier()
    loaded_steps = {
        "torch": torch.load("last.pt")["step"],
        "torch with the previous file still open": torch.load("held.pt")["step"],
        "safetensors": int(load_file("model.safetensors")["step"]),
        "a program without hooks": int(subprocess.check_output(["cat", "step.txt"])),
    }
    open_files.append(open("held.pt", "rb"))  # noqa: SIM115 - as a memory map would keep it open
    for reader, loaded in loaded_steps.items():
        print(f"rank {dist.get_rank()}, {reader}: saved {step}, loaded {loaded}\n", end="", flush=True)
    dist.barrier()
