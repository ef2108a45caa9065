"""A script that knows only torchft. As in torchft's own example, its Python log lines have no timestamps."""

import logging
import os
import time
from datetime import timedelta

import torch
from torchft import DistributedDataParallel, Manager, Optimizer, ProcessGroupGloo

logging.basicConfig(level=logging.INFO)
layer = torch.nn.Linear(2, 3)
manager = Manager(
    pg=ProcessGroupGloo(timeout=timedelta(seconds=10)),
    min_replica_size=1,
    load_state_dict=layer.load_state_dict,
    state_dict=layer.state_dict,
    replica_id=f"train_ddp_{os.environ['REPLICA_GROUP_ID']}",
    hostname="localhost",
)
model = DistributedDataParallel(manager, layer)
optimizer = Optimizer(manager, torch.optim.SGD(model.parameters(), lr=0.01))
while manager.current_step() < int(os.environ["STEPS"]):
    optimizer.zero_grad()
    model(torch.rand(2, 2)).sum().backward()
    optimizer.step()
    time.sleep(1)
