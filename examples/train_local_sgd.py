"""Minimal fault-tolerant LocalSGD: replica groups train independently and average their weights every few steps.

This needs little network traffic, and a lost group does not affect the others until the next sync.

    launcher submit --script examples/train_local_sgd.py --method local-sgd --replicas 2

It uses NCCL on GPUs and gloo on CPUs (`--device cpu`). The manager's step counts syncs. With `--method local-sgd`, the
groups wait up to an hour for each other, which must be longer than the interval between syncs.
"""

import argparse
import os
from datetime import timedelta

import torch
import torch.distributed as dist
from torch import nn
from torchft import Manager, ProcessGroupGloo, ProcessGroupNCCL
from torchft.local_sgd import LocalSGD

from launcher.train import telemetry  # reports to the monitor; remove it to run without the kit

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--syncs", type=int, default=100, help="number of syncs to commit")
parser.add_argument("--every", type=int, default=10, help="steps between syncs")
parser.add_argument("--batch", type=int, default=32, help="batch size per rank")
arguments = parser.parse_args()

group = int(os.environ["REPLICA_GROUP_ID"])
device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
dist.init_process_group()  # this group's ranks only; torchft connects the groups
rank, ranks = dist.get_rank(), dist.get_world_size()

torch.manual_seed(0)  # identical weights on all ranks of a group; every group starts from group 0's
model = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 1)).to(device)
optimizer = torch.optim.AdamW(model.parameters(), lr=1e-3)


def state() -> dict[str, object]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def load_state(state: dict[str, dict[str, object]]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


manager = Manager(
    # A hung group is detected when the other groups' collective reaches this timeout.
    pg=(ProcessGroupNCCL if device.type == "cuda" else ProcessGroupGloo)(timedelta(seconds=30)),
    load_state_dict=load_state,
    state_dict=state,
    min_replica_size=1,  # keep training with a single group
    use_async_quorum=False,  # a joining group heals before it takes part in an average
)

# Each rank of each group draws different samples.
generator = torch.Generator().manual_seed(1 + group * ranks + rank)
with LocalSGD(manager, model, optimizer, sync_every=arguments.every) as method:
    method.sync()  # a restarted group fetches the weights now, instead of making the others wait later
    while manager.current_step() < arguments.syncs:
        synced = manager.current_step()
        values = torch.randn(arguments.batch, 16, generator=generator).to(device)
        optimizer.zero_grad()
        loss = nn.functional.mse_loss(model(values), values.sin().sum(dim=1, keepdim=True))
        loss.backward()
        for parameter in model.parameters():  # within the group, at every step
            assert parameter.grad is not None
            dist.all_reduce(parameter.grad)
            parameter.grad /= ranks
        optimizer.step()  # also averages between the groups, every --every steps
        if manager.current_step() > synced:
            step = manager.current_step()
            telemetry.weights(step, model)
            telemetry.metrics(step, loss=loss.item())
            print(f"sync {step} loss {loss.item():.4f} groups {manager.num_participants()}")

weights = torch.cat([parameter.detach().flatten() for parameter in model.parameters()])
print(f"done at sync {manager.current_step()}: weights {torch.hash_tensor(weights).item():016x}")
manager.shutdown()
dist.destroy_process_group()
