"""The training loop from torchft's README, in which `DistributedDataParallel` and `Optimizer` handle all failures.

    TFT_MIN_STEP_SECONDS=0.1 launcher submit --script examples/train_ddp.py --method ddp --replicas 2

The minimum step time keeps one group from finishing this tiny job before the other starts. Each GPU is a replica group.
`zero_grad` requests a quorum, `backward` averages the gradients of all groups, and `step` updates the weights only if
no group was lost.
"""

import sys
from datetime import timedelta

import torch
from torch import nn
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo, ProcessGroupNCCL

from launcher.train import telemetry  # reports to the monitor; remove it to run without the kit

steps = int(sys.argv[1]) if sys.argv[1:] else 1000
device = "cuda" if torch.cuda.is_available() else "cpu"
network = nn.Sequential(nn.Linear(16, 128), nn.ReLU(), nn.Linear(128, 1)).to(device)
inner = torch.optim.AdamW(network.parameters(), lr=1e-3)


def state() -> dict[str, object]:
    return {"model": network.state_dict(), "optimizer": inner.state_dict()}


def load_state(state: dict[str, dict[str, object]]) -> None:
    network.load_state_dict(state["model"])
    inner.load_state_dict(state["optimizer"])


manager = Manager(
    pg=(ProcessGroupNCCL if device == "cuda" else ProcessGroupGloo)(timedelta(seconds=30)),
    state_dict=state,
    load_state_dict=load_state,
    min_replica_size=1,
)
model = DistributedDataParallel(manager, network)
optimizer = Optimizer(manager, inner)

while manager.current_step() < steps:
    values = torch.randn(64, 16, device=device)
    optimizer.zero_grad()
    loss = nn.functional.mse_loss(model(values), values.sum(dim=1, keepdim=True))
    loss.backward()
    optimizer.step()
    if manager.current_step() % 10 == 0:
        telemetry.weights(manager.current_step(), network)  # the monitor compares the groups' weights

print(
    f"done after step {manager.current_step()}: loss {loss.item():.4f}, weights "
    f"{sum(map(torch.sum, network.parameters())):.6f}"
)
manager.shutdown()
