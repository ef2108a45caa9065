"""The gradient norm matches torchtitan's, and is bitwise identical for any assignment of shards to ranks."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
RANKS, MAX_NORM = 4, 1.0
#: With this seed, torchtitan's norm depends on the order of the shards.
SEED = 6
#: Assignments of shards to ranks. On another node, NCCL may add the shards in a different order.
ORDERS = [0, 1, 2, 3], [2, 0, 3, 1], [3, 1, 0, 2]


def parameters(*shardings: tuple[Any, Any]) -> list[Any]:
    """Return a parameter with a gradient for each pair of mesh and placement."""
    import torch
    from torch import nn
    from torch.distributed.tensor import distribute_tensor

    result, rng = [], torch.Generator().manual_seed(SEED)
    for mesh, placement in shardings:
        tensor = torch.randn(37, 6, generator=rng)
        result.append(nn.Parameter(distribute_tensor(tensor, mesh, placement, src_data_rank=None)))
        result[-1].grad = distribute_tensor(tensor, mesh, placement, src_data_rank=None)
    return result


def clip(parameters: list[Any], max_norm: float) -> float:
    """Clip the gradients as a training step does, and return the norm before clipping."""
    from torch import distributed

    from launcher.train.gradients import gradient_clipping
    from launcher.train.quorum.step_messages import one_hot_slot

    local_norm = gradient_clipping.local_squared_norm(parameters)
    parts = local_norm.new_tensor(
        one_hot_slot(local_norm.item(), distributed.get_rank(), size=distributed.get_world_size())
    )
    distributed.all_reduce(parts)
    norm: float = gradient_clipping.clip_gradients(parameters, max_norm, parts.tolist())
    return norm


def norms(rank: int) -> set[float]:
    """Compare the norm with torchtitan's, and return the norms of the same gradients in several shard orders."""
    import torch
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import Replicate, Shard
    from torchtitan.distributed import utils

    dense = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("fsdp", "tp"))
    experts = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("efsdp", "ep"))
    shardings = (
        (dense, (Shard(0), Shard(1))),
        (dense, (Shard(0), Replicate())),
        (dense, (Replicate(), Shard(0))),
        (experts, (Shard(1), Shard(0))),
    )

    ours, theirs = parameters(*shardings), parameters(*shardings)
    norm = clip(ours, MAX_NORM)
    expected = utils.clip_grad_norm_(theirs, MAX_NORM, foreach=True, ep_enabled=True)
    assert norm == pytest.approx(expected.item(), rel=1e-6)
    for actual, reference in zip(ours, theirs, strict=True):
        torch.testing.assert_close(actual.grad.to_local(), reference.grad.to_local())

    distinct_norms = set()
    for order in ORDERS:
        mesh = DeviceMesh("cpu", order)
        distinct_norms.add(clip(parameters((mesh, (Shard(0),)), (mesh, (Shard(1),))), MAX_NORM))
    return distinct_norms


def test_gradient_norm_is_independent_of_shard_assignment() -> None:
    assert len(set.union(*run_on_ranks(RANKS, norms))) == 1


def test_clip_returns_gradient_norm_and_scales_gradients_only_if_it_exceeds_max_norm(one_rank: None) -> None:
    import torch
    from torch import nn

    weight = nn.Parameter(torch.zeros(2))
    unused = nn.Parameter(torch.zeros(2))
    weight.grad = torch.tensor([0.3, 0.4])
    assert clip([weight, unused], 1.0) == pytest.approx(0.5)
    assert weight.grad.equal(torch.tensor([0.3, 0.4]))
    assert clip([weight], 0.25) == pytest.approx(0.5)
    torch.testing.assert_close(weight.grad, torch.tensor([0.15, 0.2]))
