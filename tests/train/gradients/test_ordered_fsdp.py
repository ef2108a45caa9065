"""The ordered reduce-scatter makes FSDP add gradients in rank order."""

from __future__ import annotations

import pytest

from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("cpu"), pytest.mark.filterwarnings("default")]
ROWS = 100


def sums_in_rank_order(rank: int) -> tuple[bool, bool]:
    """Return whether the gradient equals the sum in rank order, with the ordered and with the default
    reduce-scatter.
    """
    import torch
    import torch.distributed as dist
    from torch import nn
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard

    from launcher.train.gradients.ordered_fsdp import use_ordered_reduce_scatter

    def samples(source_rank: int) -> torch.Tensor:
        return torch.randn(7, ROWS, generator=torch.Generator().manual_seed(source_rank))

    def gradient(module: nn.Linear, source_rank: int) -> torch.Tensor:
        module(samples(source_rank)).square().sum().backward()
        assert module.weight.grad is not None
        result, module.weight.grad = module.weight.grad, None
        return result

    ranks = dist.get_world_size()
    torch.manual_seed(0)
    module = nn.Linear(ROWS, 8 * ranks, bias=False)
    total, *others = [gradient(module, each) for each in range(ranks)]
    for other in others:
        total = total + other

    fully_shard(module, mesh=init_device_mesh("cpu", (ranks,)))
    module.set_gradient_divide_factor(1.0)  # as torchtitan
    module.set_force_sum_reduction_for_comms(True)  # as gloo needs it
    default = gradient(module, rank).full_tensor()
    use_ordered_reduce_scatter(module)
    ordered = gradient(module, rank).full_tensor()

    torch.testing.assert_close(default, total)
    return bool(ordered.equal(total)), bool(default.equal(total))


@pytest.mark.parametrize("ranks", [2, 4])
def test_ordered_reduce_scatter_sums_in_rank_order(ranks: int) -> None:
    results = run_on_ranks(ranks, sums_in_rank_order)
    assert all(ordered for ordered, _ in results)
    assert all(default for _, default in results) == (ranks == 2), (
        "gloo also adds in rank order, so this test proves nothing"
    )
