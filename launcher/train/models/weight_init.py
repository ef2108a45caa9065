"""Find the parameters and buffers that a model's ``init_weights`` leaves unset.

A model is built on the meta device, which discards the values from its constructor. Such a tensor would keep whatever
its memory contained.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import torch
from torch import nn

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.output import format_names
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.config.config_type import JobConfig
from launcher.train.gradients.shards import local_shard
from launcher.train.models.replica_model import canonical_name

#: Marks each byte of an integer or boolean tensor as unset, because these types have no NaN.
UNSET_BYTE = 0xA5
#: Works around: torchtitan 0.2.2 does not initialize this weight of gpt-oss. It starts at zero instead.
ROUTER_BIAS_SUFFIX = "moe.router.gate.bias"


def init_weights(module: nn.Module, initialize: Callable[..., object], config: JobConfig, **options: object) -> None:
    """Call ``initialize``, and exit if it omits a tensor that no checkpoint will provide."""
    unset = find_unset_tensors(module, lambda: initialize(**options))
    if not unset:
        return
    own_checkpoints = list_checkpoints(Path(config.job.dump_folder, config.checkpoint.folder))
    loads_weights = bool(config.checkpoint.initial_load_path or own_checkpoints)
    if problem := describe_unset_tensors(module, unset, loads_weights=loads_weights):
        raise RankExit(f"error: {problem}", Cause.ARGUMENTS)


@torch.no_grad()
def find_unset_tensors(module: nn.Module, initialize: Callable[[], object]) -> list[str]:
    """Return the names of the allocated tensors that ``initialize`` omits, and zero them for the warm-up step."""
    for name, shard in _allocated_shards(module):
        if canonical_name(name).endswith(ROUTER_BIAS_SUFFIX):
            shard.zero_()
        elif _supports_nan(shard):
            shard.fill_(torch.nan)
        else:
            _as_bytes(shard).fill_(UNSET_BYTE)
    initialize()

    unset = []
    for name, shard in _allocated_shards(module):
        is_unset = shard.isnan().any() if _supports_nan(shard) else (_as_bytes(shard) == UNSET_BYTE).all()
        if is_unset:
            unset.append(canonical_name(name))
            shard.zero_()
    return unset


def describe_unset_tensors(module: nn.Module, unset: Sequence[str], *, loads_weights: bool) -> str:
    """Return the error for the tensors that would be trained without a value, or "" if there are none."""
    loaded = set(map(canonical_name, module.state_dict())) if loads_weights else set()
    names = [name for name in unset if name not in loaded]
    if not names:
        return ""
    return (
        f"the model's init_weights does not set {format_names(names, 1)}. Set every parameter and buffer there, for "
        "example with reset_parameters(), because the values from __init__ are discarded (docs/guides/extending.md)"
    )


def _allocated_shards(module: nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    for name, tensor in (*module.named_parameters(), *module.named_buffers()):
        shard = local_shard(tensor)
        if shard.numel() and not shard.is_meta:
            yield name, shard


def _supports_nan(tensor: torch.Tensor) -> bool:
    return tensor.is_floating_point() or tensor.is_complex()


def _as_bytes(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.unsqueeze(-1).view(torch.uint8)
