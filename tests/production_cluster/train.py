"""A tiny training script that resumes from its checkpoint, alone or under torchrun: `train.py [STEPS]`.

On SIGTERM it saves and exits. A file in the home directory makes the rank on one node misbehave:

- ``crash-NODE``: kill itself, in every attempt.
- ``oom-NODE``: allocate 8 GB, once.
- ``hang-NODE``: hang, once.
- ``work-NODE``: work alone for 150 s, once.
"""

import os
import signal
import socket
import sys
import time
from pathlib import Path

import torch
import torch.distributed as dist

home, host = Path.home(), socket.gethostname()
checkpoint = home / f"checkpoint-{os.environ['SLURM_JOB_ID']}.pt"
torch.set_num_threads(1)
if "RANK" in os.environ:
    dist.init_process_group("gloo")
is_first = os.environ.get("RANK", "0") == "0"

model = torch.nn.Linear(4, 1)
optimizer = torch.optim.Adam(model.parameters())
first_step = 0
if checkpoint.exists():
    saved = torch.load(checkpoint)
    model.load_state_dict(saved["model"])
    optimizer.load_state_dict(saved["optimizer"])
    first_step = saved["step"]
print(f"{time.time():.0f} started on {host} at step {first_step}", flush=True)

signals = []
signal.signal(signal.SIGTERM, lambda *details: signals.append(details))


def consume_trigger(fault: str) -> bool:
    path = home / f"{fault}-{host}"
    return path.exists() and not path.unlink()


for step in range(first_step + 1, int(sys.argv[1]) + 1 if sys.argv[1:] else 10**6):
    loss = model(torch.ones(4)).square().sum()
    optimizer.zero_grad()
    loss.backward()
    must_stop = torch.tensor(len(signals))
    if dist.is_initialized():
        dist.all_reduce(must_stop)
    optimizer.step()
    if is_first:
        print(f"step {step} loss: {loss.item():.3f}", flush=True)
        if step % 10 == 0 or must_stop or os.path.exists(os.environ.get("TFT_SAVE_NOW", "")):
            torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}, checkpoint)
    if must_stop:
        print(f"{time.time():.0f} saved at step {step} after SIGTERM", flush=True)
        break

    if step > first_step + 3:
        if (home / f"crash-{host}").exists():
            os.kill(os.getpid(), signal.SIGKILL)
        if consume_trigger("oom"):
            hoard = [b"x" * 2**27 for _ in range(64)]
        if consume_trigger("hang"):
            time.sleep(10**6)
        if consume_trigger("work"):
            for second in range(150):
                (home / "prepared.txt").write_text(str(second))
                time.sleep(1)
    time.sleep(0.5)
