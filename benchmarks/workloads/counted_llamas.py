"""The models of `llamas.py`, in ranks that log the samples they train on. Use with ``--experimental.custom_import``.

After each optimizer step, a rank appends one line per sample to a file in ``~/samples``, with the time and a hash of
the tokens. The log comes from torch's own hooks, so it does not depend on any trainer's metrics.
"""

import hashlib
import os
import socket
import time
from pathlib import Path

import torch
from torch.nn.modules.module import register_module_forward_pre_hook
from torch.optim.optimizer import register_optimizer_step_post_hook

from benchmarks.workloads import llamas

__all__ = ["llamas"]

_pending_hashes: list[str] = []
_zero_grad = torch.optim.AdamW.zero_grad


def note_samples(module: torch.nn.Module, inputs: tuple[torch.Tensor, ...]) -> None:
    if isinstance(module, torch.nn.Embedding):
        _pending_hashes.extend(hashlib.sha256(row.numpy().tobytes()).hexdigest()[:16] for row in inputs[0])


def discard_samples(optimizer: torch.optim.AdamW, set_to_none: bool = True) -> None:
    """Replace ``zero_grad``, so that the samples of a step that was not committed do not count."""
    _pending_hashes.clear()
    _zero_grad(optimizer, set_to_none)


def log_samples(optimizer: torch.optim.Optimizer, *_: object) -> None:
    # torchtitan's wrapper is an optimizer too, but its `step` also runs if the commit fails.
    if isinstance(optimizer, torch.optim.AdamW) and _pending_hashes:
        with (Path.home() / "samples" / f"{socket.gethostname()}-{os.getpid()}").open("a") as log:
            log.writelines(f"{time.time()} {sample}\n" for sample in _pending_hashes)
        _pending_hashes.clear()


register_module_forward_pre_hook(note_samples)
register_optimizer_step_post_hook(log_samples)
torch.optim.AdamW.zero_grad = discard_samples
