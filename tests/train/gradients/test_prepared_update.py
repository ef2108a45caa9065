"""The prepared optimizer step, and its fallback to the ordinary step. These tests need only torch."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial

import pytest
import torch
import torch.distributed as dist
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import DTensor, Replicate, Shard
from torch.optim import SGD, Adam, AdamW, Optimizer

from launcher.train.gradients import prepared_update
from launcher.train.gradients.prepared_update import PreparedUpdate, can_prepare
from launcher.train.gradients.shards import local_shard

pytestmark = pytest.mark.torch

MakeOptimizer = Callable[..., Optimizer]
FUSED_ADAMW = partial(AdamW, fused=True, betas=(0.9, 0.95), weight_decay=0.1)
STEPS = 4


@pytest.fixture(autouse=True)
def process_group() -> Iterator[None]:
    prepared_update._matches_torch.cache_clear()
    dist.init_process_group("gloo", rank=0, world_size=1, store=dist.HashStore())
    yield
    dist.destroy_process_group()
    prepared_update._matches_torch.cache_clear()


def build(make: MakeOptimizer) -> tuple[list[nn.Parameter], Optimizer]:
    """Return sharded parameters of two dtypes, and their optimizer with two groups. The last one is never trained."""
    torch.manual_seed(0)
    mesh = init_device_mesh("cpu", (1,))
    tensors = [torch.randn(7, 33), torch.randn(5).bfloat16(), torch.randn(3, 9), torch.randn(2)]
    parameters = [nn.Parameter(DTensor.from_local(tensor, mesh, [Shard(0)])) for tensor in tensors]
    return parameters, make([{"params": parameters[:2]}, {"params": parameters[2:], "weight_decay": 0.0}], lr=0.1)


def set_gradients(parameters: list[nn.Parameter]) -> None:
    for parameter in parameters[:-1]:
        parameter.grad = (3 * parameter.detach()).sin()


def snapshot(parameters: list[nn.Parameter], optimizer: Optimizer) -> list[object]:
    state = [value for each in parameters for value in optimizer.state.get(each, {}).values()]
    return [(type(tensor), local_shard(tensor).tolist()) for tensor in (*parameters, *state)]


def train(make: MakeOptimizer, *, prepares: bool) -> tuple[list[object], int]:
    """Return the final weights and optimizer state, and the number of prepared steps."""
    parameters, optimizer = build(make)
    prepared = 0
    for step in range(STEPS):
        set_gradients(parameters)
        updates = [PreparedUpdate(optimizer)] if prepares and can_prepare(optimizer) else []
        # The trainer clips and sets the learning rate only after the vote.
        local_shard(parameters[0].grad).mul_(0.5)  # type: ignore[arg-type]
        optimizer.param_groups[0]["lr"] = 0.1 / (step + 1)
        optimizer.step()
        optimizer.zero_grad()
        for update in updates:
            update.discard()
        prepared += len(updates)
    return snapshot(parameters, optimizer), prepared


@pytest.mark.parametrize(
    "make", [FUSED_ADAMW, partial(Adam, fused=True, weight_decay=0.1), partial(FUSED_ADAMW, maximize=True)]
)
def test_prepared_optimizer_step_is_bitwise_identical_to_ordinary_step(make: MakeOptimizer) -> None:
    expected, _ = train(make, prepares=False)
    assert train(make, prepares=True) == (expected, STEPS - 1), (
        "all steps should be prepared except the first, which creates the state"
    )


class CustomAdamW(AdamW):
    """May override any part of the step."""


@pytest.mark.parametrize(
    "make",
    [
        partial(AdamW, foreach=True),
        partial(AdamW, fused=True, amsgrad=True),
        partial(CustomAdamW, fused=True),
        partial(SGD, momentum=0.9),
    ],
)
def test_prepared_update_falls_back_to_ordinary_step_for_unsupported_optimizers(make: MakeOptimizer) -> None:
    assert train(make, prepares=True) == train(make, prepares=False)


def reject_arguments(*arguments: object, **options: object) -> None:
    raise TypeError("unexpected keyword argument 'amsgrad'")


@pytest.mark.parametrize("change", ["missing", "other parameters", "other result"])
def test_prepared_update_falls_back_to_ordinary_step_if_torchs_fused_kernel_changed(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], change: str
) -> None:
    expected = train(FUSED_ADAMW, prepares=False)

    class ChangedTorch:
        """torch as the prepared step sees it after an upgrade. The optimizer's own step still works."""

        def __getattr__(self, name: str) -> object:
            if name != "_fused_adamw_":
                return getattr(torch, name)
            if change == "missing":
                raise AttributeError(name)
            return reject_arguments if change == "other parameters" else torch._fused_adam_

    monkeypatch.setattr(prepared_update, "torch", ChangedTorch())
    assert train(FUSED_ADAMW, prepares=True) == expected
    assert capsys.readouterr().out.count("cannot be prepared") == 1, "the check runs once, not in each step"


def test_discarded_prepared_update_does_not_affect_next_optimizer_step() -> None:
    results = []
    for fails_once in (False, True):
        parameters, optimizer = build(FUSED_ADAMW)
        for step in range(2):
            if step and fails_once:
                PreparedUpdate(optimizer).discard()
            set_gradients(parameters)
            optimizer.step()
        results.append(snapshot(parameters, optimizer))
    assert results[0] == results[1]


def test_prepared_optimizer_step_runs_hooks_and_bypasses_dtensor_dispatch() -> None:
    parameters, optimizer = build(FUSED_ADAMW)
    set_gradients(parameters)
    optimizer.step()
    calls: list[str] = []
    optimizer.register_step_post_hook(lambda *_: calls.append("hook"))

    class Spy(torch.overrides.TorchFunctionMode):
        def __torch_function__(self, function, types, arguments=(), options=None):  # type: ignore[no-untyped-def]
            if "fused" in function.__name__:
                calls.append(type(arguments[0][0]).__name__)
            return function(*arguments, **options or {})

    PreparedUpdate(optimizer)
    with Spy():
        optimizer.step()
    assert calls == ["Tensor", "Tensor", "Tensor", "hook"]
    assert [len(group["params"]) for group in optimizer.param_groups] == [2, 2]


def test_optimizer_step_is_not_prepared_if_gradient_and_weight_are_sharded_differently() -> None:
    parameters, optimizer = build(FUSED_ADAMW)
    set_gradients(parameters)
    optimizer.step()
    assert can_prepare(optimizer)
    parameters[0].grad = parameters[0].grad.redistribute(placements=[Replicate()])  # type: ignore[union-attr]
    assert not can_prepare(optimizer)
