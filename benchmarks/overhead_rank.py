"""One rank of this kit's trainer or of torchtitan's, as measured by ``benchmarks/overhead.py``."""

from __future__ import annotations

import dataclasses
import importlib
import os
import sys
import time
from collections.abc import Iterator, Mapping, Sequence
from multiprocessing.connection import Connection
from typing import Any

import torch
from torch.optim.optimizer import register_optimizer_step_post_hook

from launcher.data.tokens import data_path
from launcher.train import trainer


class Turns:
    """Called after each step of the optimizer. Takes as many steps as the benchmark says, and tells how long
    one of them took: seconds, and seconds of this rank's processor time."""

    def __init__(self, benchmark: Connection) -> None:
        self._benchmark = benchmark
        self._steps, self._left, self._began = 0, 1, _now()

    def __call__(self, optimizer: Any, *_: Any) -> None:
        if not isinstance(optimizer, torch.optim.AdamW):
            return  # torchtitan's container of optimizers
        self._left -= 1
        if self._left == 0:
            if self._steps:
                spent = zip(_now(), self._began, strict=True)
                self._benchmark.send([(now - began) / self._steps for now, began in spent])
            self._steps = self._left = self._benchmark.recv()
            self._began = _now()


def _now() -> tuple[float, float]:
    if torch.accelerator.is_available():
        torch.accelerator.synchronize()
    return time.perf_counter(), time.process_time()


def run(benchmark: Connection, log: str, kind: str, env: Mapping[str, str], flags: Sequence[str]) -> None:
    """Train until the benchmark ends this process.

    Args:
        kind: ``kit``, or the class of one of torchtitan's trainers.
    """
    for stream in (1, 2):
        os.dup2(os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND), stream)
    os.environ.update(env)
    sys.argv = [kind, *flags]
    if torch.accelerator.is_available():  # or each rank would take memory of the first GPU
        torch.accelerator.set_device_index(int(env["LOCAL_RANK"]))
    register_optimizer_step_post_hook(Turns(benchmark))
    if kind == "kit":
        trainer.main()
    else:
        titan(kind)


def titan(name: str) -> None:
    """Run a trainer of torchtitan, with the data of this kit's trainer."""
    from torch.distributed.fsdp import FSDPModule
    from torchtitan.protocols import train_spec

    from launcher.data.samples import TokenDataset
    from launcher.train.titan import load_config

    class Data:
        def __init__(self, dp_world_size: int, dp_rank: int, tokenizer: Any, job_config: Any):
            wanted = job_config.training
            path = data_path(wanted.dataset, wanted.dataset_path)
            self._samples = TokenDataset(path, wanted.seq_len, job_config.debug.seed)
            self._rows, self._rank, self._ranks = wanted.local_batch_size, dp_rank, dp_world_size

        def __iter__(self) -> Iterator[tuple[dict[str, torch.Tensor], torch.Tensor]]:
            number = self._rank
            while True:
                batch = torch.from_numpy(self._samples.batch(number * self._rows, self._rows))
                yield {"input": batch[:, :-1]}, batch[:, 1:]
                number += self._ranks

    torch.cpu.current_device = lambda: 0  # it gives that to a barrier, which takes no name
    spec = train_spec.get_train_spec("llama3")

    def parallelize(*arguments: Any) -> torch.nn.Module:
        model = spec.parallelize_fn(*arguments)
        for part in model.modules():
            if isinstance(part, FSDPModule) and not torch.accelerator.is_available():
                part.set_force_sum_reduction_for_comms(True)  # gloo has no pre-multiplied sum
        return model

    adapted = dataclasses.replace(spec, parallelize_fn=parallelize, build_dataloader_fn=Data)
    train_spec.register_train_spec("llama3", adapted)
    module, _, trainer_class = name.rpartition(".")
    getattr(importlib.import_module(module), trainer_class)(load_config(sys.argv[1:])).train()


trainer.load_torchtitan()  # once, for all ranks
