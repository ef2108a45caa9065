"""Each rank overwrites its own shard every 5 steps: `overwrites_shards.py VICTIM WHEN SURVIVOR`.

In the first attempt, rank VICTIM is killed at step 15, after the other rank has written its shard. WHEN is `before` or
`during` the victim's own `torch.save`. The other rank then `dies` too, `raises`, or catches the error and `exits`.
"""

import os
import signal
import sys

import before_torch  # noqa: F401
import torch
import torch.distributed as dist

victim, when, survivor = int(sys.argv[1]), sys.argv[2], sys.argv[3]


def die(*_):
    os.kill(os.getpid(), signal.SIGKILL)


class KillsWhenPickled:
    __reduce_ex__ = die


dist.init_process_group("gloo")
rank = dist.get_rank()
path = f"shards/shard-{rank}.pt"
os.makedirs("shards", exist_ok=True)
model = torch.nn.Linear(64, 64)
optimizer = torch.optim.Adam(model.parameters())
if os.environ.get("SLURM_RESTART_COUNT"):
    print(f"rank {rank} resumed from step {torch.load(path)['step']}\n", end="", flush=True)
    model(torch.ones(64)).sum().backward()
    optimizer.step()
    dist.barrier()
    print("trained a step")
    sys.exit()

for step in range(1, 16):
    model(torch.ones(64)).sum().backward()
    optimizer.step()
    if step % 5:
        continue
    state = {"model": model.state_dict(), "optimizer": optimizer.state_dict(), "step": step}
    dist.barrier()
    if step == 15 and rank == victim:
        dist.barrier()  # The other rank has written its shard.
        die() if when == "before" else torch.save({**state, "last": KillsWhenPickled()}, path)
    torch.save(state, path)
    dist.barrier()

try:
    dist.barrier()
except RuntimeError:
    if survivor == "raises":
        raise
    if survivor == "dies":
        die()
sys.exit(1)
