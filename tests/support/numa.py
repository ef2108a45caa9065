"""Run torch's real lookup of a GPU's CPUs on simulated hardware."""

import io
import os
from types import SimpleNamespace

import torch
from torch.numa import binding

from launcher.train.rank import bind_to_gpu_numa_node

SYSTEM_FILES = {
    "/sys/bus/pci/devices/0000:03:00.0/numa_node": "1\n",
    "/sys/devices/system/node/node1/cpulist": "4-7\n",
}


def assert_rank_binds_to_numa_node_of_its_gpu(monkeypatch):
    bound = []
    monkeypatch.setenv("LOCAL_RANK", "3")
    monkeypatch.setattr(
        torch.cuda,
        "get_device_properties",
        lambda gpu: SimpleNamespace(pci_domain_id=0, pci_bus_id=gpu, pci_device_id=0),
    )
    monkeypatch.setattr(torch.accelerator, "is_available", lambda: True)
    monkeypatch.setattr(torch.accelerator, "current_accelerator", lambda *_, **__: torch.device("cuda"))
    monkeypatch.setattr(torch, "get_device_module", lambda *_: torch.cuda)
    monkeypatch.setattr(binding, "open", lambda path: io.StringIO(SYSTEM_FILES[path]), raising=False)
    monkeypatch.setattr(os, "sched_getaffinity", lambda _: set(range(7)))
    monkeypatch.setattr(os, "sched_setaffinity", lambda *arguments: bound.append(arguments))
    bind_to_gpu_numa_node()
    assert bound == [(0, {4, 5, 6})]
