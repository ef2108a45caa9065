"""Train to the same final weights whether or not replica groups are lost.

    launcher submit --script examples/same_weights.py --replicas 2

This is a complete training loop that uses only torch and torchft. README.md in this directory explains the method.
"""

import argparse
import hashlib
import os
import sys
from datetime import timedelta
from typing import Any, cast

import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torchft import Manager, ProcessGroupGloo, ProcessGroupNCCL

MICRO_BATCHES = 6  # per step, divided among the replica groups
SAMPLES = 32  # per micro-batch and rank
SCALE = 2.0**40  # gradients are rounded to multiples of 1 / SCALE
LARGEST = 2.0**22 / MICRO_BATCHES  # the sum of larger gradients could overflow 64 bits

parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
parser.add_argument("--steps", type=int, default=1000)
steps = parser.parse_args().steps

device = torch.device("cpu")
if torch.cuda.is_available():
    device = torch.device("cuda", int(os.environ["LOCAL_RANK"]))
    torch.cuda.set_device(device)
    os.environ["CUBLAS_WORKSPACE_CONFIG"] = ":4096:8"  # required for deterministic algorithms
    torch.use_deterministic_algorithms(True)
dist.init_process_group()  # the ranks of this replica group only
rank, ranks = dist.get_rank(), dist.get_world_size()
if rank == 0:
    print(f"rank 0 is process {os.getpid()} on {os.uname().nodename}", flush=True)

torch.manual_seed(0)  # every group starts with the same weights
layers = [nn.Sequential(nn.Linear(256, 256), nn.GELU()) for _ in range(2)]
model = nn.Sequential(nn.Linear(16, 256), *layers, nn.Linear(256, 2)).to(device)
mesh = dist.init_device_mesh(device.type, (ranks,))
for module in (*layers, model):
    fully_shard(module, mesh=mesh).set_force_sum_reduction_for_comms(True)  # for gloo
weights = cast(list[DTensor], list(model.parameters()))
sizes = [*(weight.to_local().numel() for weight in weights), 1]  # the last element is the loss
optimizer = torch.optim.AdamW(weights)


def micro_batch(step: int, number: int) -> tuple[torch.Tensor, torch.Tensor]:
    """Return this rank's samples, which depend on the step and micro-batch number but not on the replica group."""
    position = (step * MICRO_BATCHES + number) * ranks + rank
    # With a dataset: samples[position * SAMPLES : (position + 1) * SAMPLES]
    torch.manual_seed(position)  # also makes dropout depend on the position only
    inputs = torch.randn(SAMPLES, 16, device=device)
    return inputs, torch.stack([inputs.sin().sum(dim=1), inputs.cos().sum(dim=1)], dim=1)


def state() -> dict[str, Any]:
    return {"model": model.state_dict(), "optimizer": optimizer.state_dict()}


def load_state(state: dict[str, Any]) -> None:
    model.load_state_dict(state["model"])
    optimizer.load_state_dict(state["optimizer"])


manager = Manager(
    pg=(ProcessGroupNCCL if device.type == "cuda" else ProcessGroupGloo)(timedelta(seconds=30)),
    state_dict=state,
    load_state_dict=load_state,
    min_replica_size=1,  # one group can train alone
    use_async_quorum=False,  # a joining group heals before it computes
    init_sync=False,  # the seed already makes the initial weights equal
)

while manager.current_step() < steps:
    manager.start_quorum()
    step, groups = manager.current_step(), manager.num_participants()

    # Compute this group's share of the micro-batches.
    total = torch.zeros(sum(sizes), dtype=torch.int64, device=device)
    for number in range(manager.participating_rank(), MICRO_BATCHES, groups):
        optimizer.zero_grad()
        inputs, targets = micro_batch(step, number)
        loss = nn.functional.mse_loss(model(inputs), targets)
        loss.backward()
        values = torch.cat([*(cast(DTensor, w.grad).to_local().flatten() for w in weights), loss.detach().view(1)])
        if not values.abs().max() < LARGEST:
            sys.exit(f"error: a gradient of step {step + 1} is infinite, not a number or too large")
        total += (values * SCALE).long()

    # Sum over the groups. Integer addition is associative, so the result does not depend on which group computed what.
    manager.allreduce(total, reduce_op=dist.ReduceOp.SUM).wait()
    if not manager.should_commit():
        continue  # a group was lost: the others repeat the step, with all its micro-batches

    # Update the weights as in any training loop. The learning rate also depends only on the step.
    *gradients, mean_loss = (total / (SCALE * MICRO_BATCHES)).split(sizes)
    for weight, gradient in zip(weights, gradients, strict=True):
        weight.grad = torch.zeros_like(weight)
        cast(DTensor, weight.grad).to_local().copy_(gradient.view_as(weight.to_local()))
    nn.utils.clip_grad_norm_(weights, 1.0)
    optimizer.param_groups[0]["lr"] = 1e-3 * (1 - step / steps)
    optimizer.step()
    if rank == 0 and (step + 1) % 10 == 0:
        print(f"step {step + 1} loss {mean_loss.item():.6f} groups {groups}", flush=True)

digest = hashlib.sha256()
for weight in weights:
    digest.update(weight.full_tensor().detach().cpu().numpy().data)  # all ranks take part
if rank == 0:
    print(f"fingerprint of the weights after step {steps}: {digest.hexdigest()[:16]}", flush=True)
manager.shutdown()
dist.destroy_process_group()
