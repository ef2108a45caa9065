"""A custom import that makes gradients wrong in the ranks of a run, as the variables of test_runs.py specify.

Steps are numbered from 1. ``BAD_DATA`` is a step whose first micro-batch has a NaN gradient in any group. From step
``BAD_GPU`` on, the last GPU of group 1 computes NaN, and from ``WRONG_GPU`` on it flips a bit, in the first attempt.
In step ``FULL_GPU``, it runs out of memory. ``BROKEN_COMPILER`` adds a backend that always fails in group 1.
"""

from __future__ import annotations

import os
import signal
from collections.abc import Iterator
from typing import Any

import torch

from launcher.train.runtime.injected_faults import WRONG_GRADIENTS
from launcher.train.step.micro_batches import MicroBatchLoader

original_iter_step = MicroBatchLoader.iter_step
factor = 1.0


def is_faulty(variable: str, step: int) -> bool:
    env = os.environ
    is_last_gpu = int(env["RANK"]) == int(env["WORLD_SIZE"]) - 1
    is_target = is_last_gpu and (env["REPLICA_GROUP_ID"], env["TFT_ATTEMPT"]) == ("1", "1")
    return is_target and variable in env and step + 1 >= int(env[variable])


def iter_step(batches: MicroBatchLoader, step: int, numbers: range) -> Iterator[torch.Tensor]:
    global factor
    assert os.environ["TORCH_NCCL_DUMP_ON_TIMEOUT"] == "0"
    if is_faulty("WRONG_GPU", step):
        signal.raise_signal(WRONG_GRADIENTS)
    if is_faulty("FULL_GPU", step):
        raise torch.OutOfMemoryError("CUDA out of memory")
    for number, samples in zip(numbers, original_iter_step(batches, step, numbers), strict=True):
        is_bad_data = (str(step + 1), number) == (os.environ.get("BAD_DATA"), 0)
        factor = float("nan") if is_bad_data or is_faulty("BAD_GPU", step) else 1.0
        yield samples


def scale_output(module: torch.nn.Module, _inputs: Any, output: Any) -> Any:
    return output * factor if isinstance(module, torch.nn.RMSNorm) else None


def broken_in_group_1(graph, _inputs):
    if os.environ["REPLICA_GROUP_ID"] == "1":
        raise OSError("this node cannot build a kernel")
    return graph.forward


MicroBatchLoader.iter_step = iter_step  # type: ignore[method-assign,assignment]
if "BROKEN_COMPILER" in os.environ:
    torch._dynamo.register_backend(broken_in_group_1)
else:
    torch.nn.modules.module.register_module_forward_hook(scale_output)
