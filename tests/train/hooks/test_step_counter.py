"""The steps of a script that says nothing of them to this kit."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from launcher.train.hooks import step_counter
from launcher.train.hooks.step_counter import StepCounter
from launcher.train.hooks.torchft_manager import TorchftManagerHook

ALONE = TorchftManagerHook(lambda event: None, {})


@pytest.fixture
def recorded() -> list[dict[str, Any]]:
    return []


@pytest.fixture
def counter(tmp_path: Path, recorded: list[dict[str, Any]]) -> Iterator[StepCounter]:
    """Steps of this process."""
    import torch
    from torch.optim import optimizer

    before = optimizer._global_optimizer_post_hooks.copy()
    backward = torch.autograd.backward
    env = {"RANK": "0", "TFT_RANKS": str(tmp_path), "TFT_LOG": str(tmp_path / "0.log")}
    found = StepCounter(lambda event: recorded.append({"kind": event.kind, **event.fields}), env, ALONE)
    found.on_torch_import(torch)
    yield found
    torch.autograd.backward = backward
    optimizer._global_optimizer_post_hooks.clear()
    optimizer._global_optimizer_post_hooks.update(before)


def test_deepspeed_calls_the_optimizer_once_for_each_part_of_a_step(counter: StepCounter) -> None:
    import torch

    groups = [{"params": [torch.nn.Parameter(torch.ones(size))]} for size in (2, 3)]
    optimizer = torch.optim.AdamW(groups)
    whole = optimizer.param_groups
    for _ in range(4):
        for group in whole:
            group["params"][0].grad = torch.ones_like(group["params"][0])
            optimizer.param_groups = [group]
            optimizer.step()
        optimizer.param_groups = whole
    assert (counter.local_step, counter.global_step) == (4, 4)
    assert counter.weight_bytes == 4 * 5


def test_nothing_is_read_from_a_gpu_while_its_work_is_recorded(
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


def test_a_script_that_updates_its_weights_itself_has_steps(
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


def test_with_an_optimizer_backward_passes_are_no_steps(counter: StepCounter) -> None:
    import torch

    usual = torch.autograd.backward.__wrapped__  # type: ignore[attr-defined]
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight])
    for _ in range(3):
        weight.sum().backward()
        weight.sum().backward()
        optimizer.step()
    assert (counter.global_step, counter.local_step) == (3, 3)
    assert torch.autograd.backward is usual


def test_micro_batches_before_the_first_step_are_no_steps(
    counter: StepCounter, recorded: list[dict[str, Any]], monkeypatch: pytest.MonkeyPatch
) -> None:
    """They may take longer than any time limit."""
    import torch

    monkeypatch.setattr(step_counter, "NO_OPTIMIZER_TIMEOUT_SECONDS", 0.0)
    weight = torch.nn.Parameter(torch.ones(2))
    optimizer = torch.optim.SGD([weight])
    for _ in range(3):
        weight.sum().backward()
    assert (counter.global_step, recorded) == (0, [])
    optimizer.step()
    assert [event["step"] for event in recorded if event["kind"] == "commit"] == [0]


def test_a_torch_of_2023_can_be_imported(monkeypatch: pytest.MonkeyPatch, counter: StepCounter) -> None:
    import torch

    monkeypatch.delattr(torch, "_disable_dynamo")
    counter.on_torch_import(torch)


def trained(optimizer: Any, times: int) -> None:
    for _ in range(times):
        for group in optimizer.param_groups:
            for weight in group["params"]:
                weight.grad = weight.detach().clone()
        optimizer.step()


def test_adam_knows_its_steps_also_after_a_checkpoint(counter: StepCounter, recorded: list[dict[str, Any]]) -> None:
    import torch
    from torch.distributed.checkpoint.state_dict import get_optimizer_state_dict

    model = torch.nn.Linear(2, 2)
    before = torch.optim.AdamW(model.parameters())
    get_optimizer_state_dict(model, before)  # makes a step that learns nothing
    assert counter.local_step == 0
    trained(before, 3)
    assert (counter.local_step, counter.global_step) == (3, 4)  # Adam has counted the empty one, too

    later = StepCounter(
        lambda event: recorded.append(event.fields),
        {"RANK": "0", "TFT_RANKS": "/none", "TFT_LOG": "/none/0.log"},
        ALONE,
    )
    optimizer = torch.optim.AdamW(model.parameters())
    optimizer.load_state_dict(before.state_dict())
    optimizer.register_step_post_hook(later.on_optimizer_step)
    trained(optimizer, 2)
    assert later.global_step == 6


def test_sgd_does_not_know_them(counter: StepCounter) -> None:
    import torch

    trained(torch.optim.SGD([torch.nn.Parameter(torch.ones(2))]), 2)
    assert counter.global_step == 2


def test_one_of_several_optimizers_counts(counter: StepCounter) -> None:
    import torch

    first, second = (torch.optim.SGD([torch.nn.Parameter(torch.ones(2))]) for _ in range(2))
    for _ in range(4):
        trained(first, 1)
        trained(second, 1)
    assert counter.global_step == 4
    trained(second, step_counter.OPTIMIZER_SWITCH_STEPS - 1)  # the first one has nothing to learn any more
    assert counter.global_step == 5


def test_a_strange_optimizer_trains_on(counter: StepCounter, capfd: pytest.CaptureFixture[str]) -> None:
    import torch

    class Strange(torch.optim.SGD):
        state: Any = property(lambda self: 1 / 0, lambda self, value: None)

    optimizer = Strange([torch.nn.Parameter(torch.ones(2))])
    trained(optimizer, 2)
    assert capfd.readouterr().err.count("cannot count optimizer steps") == 1
