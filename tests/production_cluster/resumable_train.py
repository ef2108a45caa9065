"""A deterministic two-rank training that resumes from its checkpoint: ``resumable_train.py --dir DIR [--no-torch]``.

Rank 0 appends each step to ``DIR/steps`` and writes the final weight to ``DIR/result``. After step 3, the ranks act
once on a trigger file in DIR: ``kill`` kills rank 1, and ``wait`` makes rank 0 create ``waiting`` and sleep.
"""

import argparse
import json
import os
import signal
import time
from multiprocessing.connection import Client, Connection, Listener
from pathlib import Path

STEPS, FAULT_STEP = 6, 3

parser = argparse.ArgumentParser()
parser.add_argument("--dir", type=Path, required=True)
parser.add_argument("--no-torch", action="store_true", help="exchange gradients over a socket, to start quickly")
parser.add_argument("--master", default=os.environ.get("MASTER_ADDR"))
parser.add_argument("--name", help="ignored")
args = parser.parse_args()
rank = int(os.environ.get("RANK") or os.environ["SLURM_PROCID"])
address = (args.master, int(os.environ.get("MASTER_PORT", "29500")))
checkpoint = args.dir / "checkpoint.json"
last_step, weight = json.loads(checkpoint.read_text()) if checkpoint.exists() else (0, 1.0)


def connect() -> Connection:
    if rank == 0:
        return Listener(address).accept()
    deadline = time.monotonic() + 120
    while True:
        try:
            return Client(address)
        except ConnectionRefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(0.1)


if args.no_torch:
    peer = connect()

    def update(gradient: float) -> float:
        peer.send(gradient)
        return weight - 0.125 * (gradient + peer.recv())
else:
    import torch
    import torch.distributed as dist

    method = "env://" if "RANK" in os.environ else f"tcp://{address[0]}:{address[1]}"
    dist.init_process_group("gloo", init_method=method, rank=rank, world_size=2)
    parameter = torch.tensor(weight, dtype=torch.float64)

    def update(gradient: float) -> float:
        total = torch.tensor(gradient, dtype=torch.float64)
        dist.all_reduce(total)
        return parameter.sub_(0.125 * total).item()


def consume(trigger: str) -> bool:
    return (args.dir / trigger).exists() and not (args.dir / trigger).unlink()


for step in range(last_step + 1, STEPS + 1):
    weight = update(weight * step + rank)
    if rank == 0:
        (args.dir / "checkpoint.part").write_text(json.dumps([step, weight]))
        (args.dir / "checkpoint.part").replace(checkpoint)
        with (args.dir / "steps").open("a") as steps:
            steps.write(f"{step}\n")
    update(0.0)  # Both ranks wait until the checkpoint is complete.
    if step == FAULT_STEP and rank == 1 and consume("kill"):
        os.kill(os.getpid(), signal.SIGKILL)
    if step == FAULT_STEP and rank == 0 and consume("wait"):
        (args.dir / "waiting").touch()
        time.sleep(600)

if rank == 0:
    (args.dir / "result").write_text(repr(weight))
if not args.no_torch:
    dist.destroy_process_group()
