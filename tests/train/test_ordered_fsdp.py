"""FSDP adds gradients in the order of the ranks, if it is asked to."""

from __future__ import annotations

import pytest

from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
ROWS = 100


def has_their_order(rank: int) -> tuple[bool, bool]:
    """Whether the gradient is the sum in the order of the ranks, with this and without."""
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from launcher.train.ordered_fsdp import use_ordered_reduce_scatter

    def samples(of_rank: int) -> torch.Tensor:
        return torch.randn(7, ROWS, generator=torch.Generator().manual_seed(of_rank))

    def gradient(module: nn.Linear, of_rank: int) -> torch.Tensor:
        module(samples(of_rank)).square().sum().backward()
        assert module.weight.grad is not None
        found, module.weight.grad = module.weight.grad, None
        return found

    ranks = dist.get_world_size()
    torch.manual_seed(0)
    module = nn.Linear(ROWS, 8 * ranks, bias=False)
    total, *others = [gradient(module, each) for each in range(ranks)]
    for other in others:
        total = total + other

    fully_shard(module, mesh=init_device_mesh("cpu", (ranks,)))
    module.set_gradient_divide_factor(1.0)  # as torchtitan
    module.set_force_sum_reduction_for_comms(True)  # as gloo needs it
    usual = gradient(module, rank).full_tensor()
    use_ordered_reduce_scatter(module)
    ordered = gradient(module, rank).full_tensor()

    torch.testing.assert_close(usual, total)
    return bool(ordered.equal(total)), bool(usual.equal(total))


@pytest.mark.parametrize("ranks", [2, 4])
def test_the_sum_has_the_order_of_the_ranks(ranks: int) -> None:
    said = run_on_ranks(ranks, has_their_order)
    assert all(ordered for ordered, _ in said)
    assert all(usual for _, usual in said) == (ranks == 2), "gloo adds in this order, too: this test shows nothing"
