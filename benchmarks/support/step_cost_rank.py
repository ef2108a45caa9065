"""One rank of a trainer that ``benchmarks/step_cost.py`` measures. Importing this module loads torchtitan."""

from __future__ import annotations

import ctypes
import dataclasses
import gc
import importlib
import os
import resource
import socket
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.support import idle_device
from benchmarks.support.step_cost_setup import StepRecord, System, Workload
from launcher.common.protocol.rank_settings import RankSettings
from launcher.data.tokens import data_path
from launcher.train import rank, trainer

#: Llama 3.1 8B on eight GPUs has 49 gradient buckets in 32 layers.
BUCKETS_PER_LAYER = 1.5
#: From ``<malloc.h>``.
M_MMAP_THRESHOLD = -3


class Turns:
    """An optimizer hook that trains as many steps as the benchmark requests, sends their records, and then waits."""

    def __init__(self, benchmark: Connection, device: idle_device.IdleDevice, min_step_seconds: float) -> None:
        self._benchmark = benchmark
        self._device = device
        self._min_step_seconds = min_step_seconds
        self._records: list[StepRecord] = []
        self._steps = 1
        self._previous_end = time.perf_counter()

    def __call__(self, optimizer: torch.optim.Optimizer, *_: object) -> None:
        # Ignore torchtitan's container of optimizers, and the built-in trainer's check of a single tensor.
        if not isinstance(optimizer, torch.optim.AdamW) or len(optimizer.state) == 1:
            return
        time.sleep(max(0.0, self._previous_end + self._min_step_seconds - time.perf_counter()))
        now = time.perf_counter()
        peak_bytes = 1024 * resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        idle = self._device.idle_before_latest_micro_batch
        self._records.append(StepRecord(now - self._previous_end, idle, peak_bytes))
        self._previous_end = now
        if len(self._records) == self._steps:
            self._benchmark.send(self._records)
            self._records = []
            self._steps = self._benchmark.recv()
            self._previous_end = time.perf_counter()


def run(
    benchmark: Connection, log: Path, system: System, workload: Workload, env: Mapping[str, str], flags: Sequence[str]
) -> None:
    """Train in turns until the benchmark kills this process."""
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
    os.environ.update(env)
    sys.argv = [system.name, *flags]
    resize_model(workload)
    open_idle_sockets(workload.sockets)
    if workload.returns_freed_memory:
        ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)

    device = idle_device.IdleDevice()
    idle_device.attach(device)
    register_optimizer_step_post_hook(Turns(benchmark, device, workload.min_step_seconds))
    if system.titan_trainer:
        run_torchtitan(system.titan_trainer)
    else:
        with rank.serve_store():
            trainer.main()


def open_idle_sockets(count: int) -> None:
    """Open ``count`` connected sockets, which stay open until the process exits."""
    with socket.create_server(("127.0.0.1", 0)) as server:
        for _ in range(count // 2):
            socket.create_connection(server.getsockname(), timeout=60).detach()
            server.accept()[0].detach()


def resize_model(workload: Workload) -> None:
    """Give torchtitan's debug model the sizes of ``workload``."""
    from torchtitan.models.llama3.infra import parallelize
    from torchtitan.protocols.train_spec import get_train_spec

    from launcher.train.gradients import gradient_sum

    sizes = get_train_spec("llama3").model_args["debugmodel"]
    vars(sizes).update(dim=workload.dim, n_layers=workload.layers, n_heads=2, multiple_of=16)
    if workload.has_scaled_buckets:
        # A layer has about 12 dim² weights. A bucket closes only after a whole tensor, so it exceeds the limit a bit.
        gradient_sum.BUCKET_NUMEL = int(11.3 * workload.dim**2 / workload.ranks / BUCKETS_PER_LAYER)
    if workload.is_one_fsdp_unit:
        shard = parallelize.fully_shard
        parallelize.fully_shard = lambda part, **options: shard(part, **options) if hasattr(part, "layers") else None


def run_torchtitan(name: str) -> None:
    """Run the torchtitan trainer class ``name`` on CPU, with the data of the built-in trainer."""
    from torch.distributed.fsdp import FSDPModule
    from torchtitan.protocols import train_spec

    from launcher.data.samples import TokenDataset
    from launcher.train.titan import load_config

    class Data:
        def __init__(self, dp_world_size: int, dp_rank: int, tokenizer: Any, job_config: Any):
            wanted = job_config.training
            path = data_path(wanted.dataset, wanted.dataset_path)
            self._samples = TokenDataset(path, wanted.seq_len, job_config.debug.seed)
            self._rows = wanted.local_batch_size
            self._rank = dp_rank
            self._ranks = dp_world_size

        def __iter__(self) -> Iterator[tuple[dict[str, torch.Tensor], torch.Tensor]]:
            number = self._rank
            while True:
                batch = torch.from_numpy(self._samples.batch(number * self._rows, self._rows))
                yield {"input": batch[:, :-1]}, batch[:, 1:]
                number += self._ranks

    # torchtitan passes this to a barrier, which requires an index.
    torch.cpu.current_device = lambda: 0  # type: ignore[assignment, return-value]
    spec = train_spec.get_train_spec("llama3")

    def parallelize(*arguments: Any) -> torch.nn.Module:
        model: torch.nn.Module = spec.parallelize_fn(*arguments)
        for part in model.modules():
            if isinstance(part, FSDPModule):
                part.set_force_sum_reduction_for_comms(True)  # gloo has no pre-multiplied sum
        return model

    adapted = dataclasses.replace(spec, parallelize_fn=parallelize, build_dataloader_fn=Data)
    train_spec.register_train_spec("llama3", adapted)
    module, _, trainer_class = name.rpartition(".")
    getattr(importlib.import_module(module), trainer_class)(load_config(sys.argv[1:])).train()


trainer.load_torchtitan(RankSettings.from_env())
gc.freeze()  # As the launcher's fork server does.
