"""A small accelerate trainer that resumes from its latest checkpoint automatically."""

import os
import sys
import time

import hits
import torch
from accelerate import Accelerator

folder, steps = sys.argv[1], int(sys.argv[2])
accelerator = Accelerator(cpu=True)
assert accelerator.num_processes == 2
assert accelerator.mixed_precision == "bf16", "the option of `accelerate launch` must reach the rank"

torch.manual_seed(0)
model = torch.nn.Linear(64, 64)
model, optimizer = accelerator.prepare(model, torch.optim.AdamW(model.parameters()))
first_step = 0
if os.path.exists(f"{folder}/newest"):
    with open(f"{folder}/newest") as file:
        first_step = int(file.read())
    accelerator.load_state(f"{folder}/{first_step}")

for step in range(first_step, steps):
    if step % 20 == 0 and step > first_step:
        accelerator.save_state(f"{folder}/{step}")
        if accelerator.is_main_process:
            with open(f"{folder}/part", "w") as file:
                file.write(str(step))
            os.replace(f"{folder}/part", f"{folder}/newest")
    hits.send_scheduled_signals(folder, step, accelerator.process_index)
    loss = model(torch.randn(8, 64)).square().mean()
    accelerator.backward(loss)
    optimizer.step()
    optimizer.zero_grad()
    accelerator.print(f"step {step}: loss {loss.item():.4f}", flush=True)
    time.sleep(0.03)
accelerator.end_training()
