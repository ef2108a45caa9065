"""Tests of counting the steps of a script that does not report them."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from launcher.extras.hooks import step_counter
from launcher.extras.hooks.step_counter import StepCounter
from launcher.extras.hooks.torchft_manager import TorchftManagerHook

NO_MANAGER = TorchftManagerHook(lambda event: None, {})


@pytest.fixture
def recorded() -> list[dict[str, Any]]:
    return []


@pytest.fixture
def counter(tmp_path: Path, recorded: list[dict[str, Any]]) -> Iterator[StepCounter]:
    """Yield a step counter whose hooks are installed in this process."""
    import torch
    from torch.optim import optimizer

    before = optimizer._global_optimizer_post_hooks.copy()
    backward = torch.autograd.backward
    env = {"RANK": "0", "TFT_RANKS": str(tmp_path), "TFT_LOG": str(tmp_path / "0.log")}
    instance = StepCounter(lambda event: recorded.append({"kind": event.kind, **event.fields}), env, NO_MANAGER)
    instance.on_torch_import(torch)
    yield instance
    torch.autograd.backward = backward
    optimizer._global_optimizer_post_hooks.clear()
    optimizer._global_optimizer_post_hooks.update(before)


def test_optimizer_calls_per_parameter_group_count_as_one_step(counter: StepCounter) -> None:
    """DeepSpeed calls the optimizer once for each parameter group."""
    import torch

    groups = [{"params": [torch.nn.Parameter(torch.ones(size))]} for size in (2, 3)]
    optimizer = torch.optim.AdamW(groups)
    all_groups = optimizer.param_groups
    for _ in range(4):
        for group in all_groups:
            group["params"][0].grad = torch.ones_like(group["params"][0])
            optimizer.param_groups = [group]
            optimizer.step()
        optimizer.param_groups = all_groups
    assert (counter.local_step, counter.global_step) == (4, 4)
    assert counter.weight_bytes == 4 * 5


def test_step_counter_ignores_optimizer_step_during_cuda_graph_capture(
    counter: StepCounter, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight])
    monkeypatch.setattr(counter, "_is_capturing_graph", lambda: True)
    monkeypatch.setattr(
        step_counter, "optimizer_step_count", lambda optimizer: pytest.fail("a CUDA graph may not be read from")
    )
    optimizer.step()
    assert counter.local_step == 0


def test_backward_passes_count_as_steps_without_optimizer(
    counter: StepCounter, recorded: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    # torch remembers the optimizers of other tests.
    monkeypatch.setattr(step_counter, "has_instances", lambda kind: False)
    weight = torch.nn.Parameter(torch.ones(2))
    weight.sum().backward()
    assert counter.global_step == 1
    assert not recorded, "an optimizer may make a step after several backward passes"

    monkeypatch.setattr(step_counter, "NO_OPTIMIZER_TIMEOUT_SECONDS", 0.0)
    weight.sum().backward()
    assert [event["step"] for event in recorded if event["kind"] == "commit"] == [1]


def test_backward_passes_do_not_count_as_steps_with_optimizer(counter: StepCounter) -> None:
    import torch

    original = torch.autograd.backward.__wrapped__  # type: ignore[attr-defined]
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight])
    for _ in range(3):
        weight.sum().backward()
        weight.sum().backward()
        optimizer.step()
    assert (counter.global_step, counter.local_step) == (3, 3)
    assert torch.autograd.backward is original


def test_micro_batches_before_first_optimizer_step_do_not_count_as_steps(
    counter: StepCounter, recorded: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """These micro-batches may outlast any timeout."""
    import torch

    monkeypatch.setattr(step_counter, "NO_OPTIMIZER_TIMEOUT_SECONDS", 0.0)
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight])
    for _ in range(3):
        weight.sum().backward()
    assert (counter.global_step, recorded) == (0, [])
    optimizer.step()
    assert [event["step"] for event in recorded if event["kind"] == "commit"] == [0]


def test_step_counter_counts_steps_if_torch_lacks_disable_dynamo(
    monkeypatch: pytest.MonkeyPatch, counter: StepCounter
) -> None:
    import torch
    from torch.optim.optimizer import _global_optimizer_post_hooks

    _global_optimizer_post_hooks.clear()  # Removes the hook that the fixture registered.
    with monkeypatch.context() as patch:
        patch.delattr(torch, "_disable_dynamo")
        counter.on_torch_import(torch)

    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight], lr=0.1)
    for _ in range(3):
        weight.grad = torch.ones(2)
        optimizer.step()
    assert counter.local_step == 3


def run_steps(optimizer: Any, times: int) -> None:
    for _ in range(times):
        for group in optimizer.param_groups:
            for weight in group["params"]:
                weight.grad = weight.detach().clone()
        optimizer.step()


def test_global_step_continues_from_loaded_adam_state(counter: StepCounter, recorded: list[dict[str, Any]]) -> None:
    import torch
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    model = torch.nn.Linear(2, 2)
    before = torch.optim.AdamW(model.parameters())
    get_optimizer_state_dict(model, before)  # Takes a step with a learning rate of 0.
    assert counter.local_step == 0
    run_steps(before, 3)
    assert (counter.local_step, counter.global_step) == (3, 4)  # Adam also counted that step.

    later = StepCounter(
        lambda event: recorded.append(event.fields),
        {"RANK": "0", "TFT_RANKS": "/none", "TFT_LOG": "/none/0.log"},
        NO_MANAGER,
    )
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.load_state_dict(before.state_dict())
    optimizer.register_step_post_hook(later.on_optimizer_step)
    run_steps(optimizer, 2)
    assert later.global_step == 6


def test_step_counter_counts_steps_of_stateless_sgd(counter: StepCounter) -> None:
    import torch

    run_steps(torch.optim.SGD([torch.nn.Parameter(torch.ones(2))]), 2)
    assert counter.global_step == 2


def test_step_counter_follows_first_optimizer_and_switches_once_it_is_unused(counter: StepCounter) -> None:
    import torch

    first, second = (torch.optim.SGD([torch.nn.Parameter(torch.ones(2))]) for _ in range(2))
    for _ in range(4):
        run_steps(first, 1)
        run_steps(second, 1)
    assert counter.global_step == 4
    run_steps(second, step_counter.OPTIMIZER_SWITCH_STEPS - 1)  # The first optimizer is no longer used.
    assert counter.global_step == 5


def test_unreadable_optimizer_state_logs_one_warning_and_does_not_interrupt_training(
    counter: StepCounter, capfd: pytest.CaptureFixture[str]
) -> None:
    import torch

    class BrokenState(torch.optim.SGD):
        state: Any = property(lambda self: 1 / 0, lambda self, value: None)

    optimizer = BrokenState([torch.nn.Parameter(torch.ones(2))])
    run_steps(optimizer, 2)
    assert capfd.readouterr().err.count("cannot count optimizer steps") == 1
