"""Keep the launcher's Flight Recorder settings while torchtitan initializes the process group."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Iterator
from typing import Any

import torch.distributed as dist

from launcher.train.runtime.debug_server import BUFFER_SIZE_VARIABLES

#: See `launcher.node.launch_spec.TORCHFT_ENV_DEFAULTS`.
DUMP_VARIABLES = ("TORCH_NCCL_DUMP_ON_TIMEOUT", "TORCH_FR_DUMP_ON_TIMEOUT")


@contextlib.contextmanager
def preserve_recorder_settings(device_type: str) -> Iterator[None]:
    """Keep torchtitan from overriding the `DUMP_VARIABLES` that are set, and on CPUs the recorder's size.

    Works around: torchtitan enables dumps on a timeout whenever the Flight Recorder is on. torch reads the variables
    when it creates a process group, so they are restored before the default group is created. On CPUs,
    ``comm.trace_buf_size`` would also disable gloo's records, which identify a hung rank.
    """
    names = DUMP_VARIABLES + BUFFER_SIZE_VARIABLES if device_type == "cpu" else DUMP_VARIABLES
    # Hidden variables also keep torchtitan from logging that it overrides them.
    values = {name: os.environ.pop(name) for name in names if name in os.environ}
    original = dist.init_process_group

    def init_process_group(*args: Any, **kwargs: Any) -> None:
        os.environ.update(values)
        original(*args, **kwargs)

    dist.init_process_group = init_process_group
    try:
        yield
    finally:
        dist.init_process_group = original
        os.environ.update(values)
