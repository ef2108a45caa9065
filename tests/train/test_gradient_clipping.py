"""The norm of the gradients is that of torchtitan, and the same wherever their parts are, bit for bit."""

from __future__ import annotations

from typing import Any

import pytest

from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
RANKS, MOST = 4, 1.0
#: With these gradients, the norm of torchtitan depends on the order.
SEED = 6
#: Which rank has which part. On another node, NCCL may add the parts in another order.
ORDERS = [0, 1, 2, 3], [2, 0, 3, 1], [3, 1, 0, 2]


def parameters(*cuts: tuple[Any, Any]) -> list[Any]:
    """One for each mesh and placement, with a gradient."""
    import torch
    from torch import nn
    from torch.distributed.tensor import distribute_tensor

    made, chance = [], torch.Generator().manual_seed(SEED)
    for mesh, placement in cuts:
        whole = torch.randn(37, 6, generator=chance)
        made.append(nn.Parameter(distribute_tensor(whole, mesh, placement, src_data_rank=None)))
        made[-1].grad = distribute_tensor(whole, mesh, placement, src_data_rank=None)
    return made


def clip(parameters: list[Any], most: float) -> float:
    """As a step does it. Returns the norm before."""
    from torch import distributed

    from launcher.train import gradient_clipping
    from launcher.train.step_messages import one_hot_slot

    own_part = gradient_clipping.local_squared_norm(parameters)
    parts = own_part.new_tensor(
        one_hot_slot(own_part.item(), distributed.get_rank(), size=distributed.get_world_size())
    )
    distributed.all_reduce(parts)
    length: float = gradient_clipping.clip_gradients(parameters, most, parts.tolist())
    return length


def norms(rank: int) -> set[float]:
    """Of the same gradients, in several orders. The first one is compared with that of torchtitan."""
    import torch
    from torch.distributed.device_mesh import DeviceMesh
    from torch.distributed.tensor import Replicate, Shard
    from torchtitan.distributed import utils

    dense = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("fsdp", "tp"))
    experts = DeviceMesh("cpu", [[0, 1], [2, 3]], mesh_dim_names=("efsdp", "ep"))
    cuts = (
        (dense, (Shard(0), Shard(1))),
        (dense, (Shard(0), Replicate())),
        (dense, (Replicate(), Shard(0))),
        (experts, (Shard(1), Shard(0))),
    )

    ours, theirs = parameters(*cuts), parameters(*cuts)
    found = clip(ours, MOST)
    expected = utils.clip_grad_norm_(theirs, MOST, foreach=True, ep_enabled=True)
    assert found == pytest.approx(expected.item(), rel=1e-6)
    for one, other in zip(ours, theirs, strict=True):
        torch.testing.assert_close(one.grad.to_local(), other.grad.to_local())

    different = set()
    for order in ORDERS:
        mesh = DeviceMesh("cpu", order)
        different.add(clip(parameters((mesh, (Shard(0),)), (mesh, (Shard(1),))), MOST))
    return different


def test_the_norm_does_not_depend_on_which_rank_has_which_part() -> None:
    assert len(set.union(*run_on_ranks(RANKS, norms))) == 1


def test_small_gradients_stay_as_they_are(one_rank: None) -> None:
    import torch
    from torch import nn

    weight = nn.Parameter(torch.zeros(2))
    unused = nn.Parameter(torch.zeros(2))
    weight.grad = torch.tensor([0.3, 0.4])
    assert clip([weight, unused], 1.0) == pytest.approx(0.5)
    assert weight.grad.equal(torch.tensor([0.3, 0.4]))
    assert clip([weight], 0.25) == pytest.approx(0.5)
    torch.testing.assert_close(weight.grad, torch.tensor([0.15, 0.2]))
