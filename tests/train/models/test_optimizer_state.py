"""An optimizer takes the same steps as in plain PyTorch, also after a heal and a resume, or is rejected at startup."""

from __future__ import annotations

import re
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest
import torch
import torch.distributed.checkpoint as dcp
from torch.optim.lr_scheduler import LambdaLR, StepLR

from launcher.common.protocol.exit_causes import RankExit
from tests.support.paths import REPOSITORY
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
SCHEDULES = [lambda step: (step + 1) / 4, lambda step: 0.7**step]


class Counting(torch.optim.Optimizer):
    """Keeps a value in each supported place, and decays the weights even at a learning rate of 0."""

    def __init__(self, groups: Any, lr: float, extra: Callable[..., object] = lambda *_: 0) -> None:
        super().__init__(groups, {"lr": lr, "scale": 1})
        self.calls = 0
        self.history: list[int] = []
        self.extra = extra

    @torch.no_grad()
    def step(self) -> None:
        self.calls += 1
        for group in self.param_groups:
            group["count"] = group.get("count", 0) + 1
            if self.calls == 3:
                group["scale"] = 0.3
            for weight in group["params"]:
                state = self.state[weight]
                state["step"] = state.get("step", 0) + 1
                state["extra"] = self.extra(self, state["step"])
                (total,) = state.setdefault("totals", [weight.clone()])
                divisor = state["step"] + group["count"] + self.calls + len(self.history)
                weight.mul_(0.9).sub_(total.add_(weight.grad), alpha=group["lr"] * group["scale"] / divisor)


def example_muon(groups: Any, lr: float) -> Any:
    with patch("launcher.train.metrics.callbacks._callbacks", []):  # Other tests must not log the example's metric.
        from examples.my_training import Muon

    weights = [group["params"][0] for group in groups]
    return Muon(weights, {weights[0]}, lr=lr, momentum=0.95, beta1=0.9, beta2=0.95, eps=1e-8, weight_decay=0.1)


def adam_with_hook(groups: Any, lr: float) -> Any:
    def create_state(optimizer: Any, *_: object) -> None:
        for weight in (group["params"][0] for group in optimizer.param_groups):
            moments = {name: torch.ones_like(weight) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.state.setdefault(weight, {"step": torch.tensor(0.0), **moments})

    optimizer = torch.optim.AdamW(groups, lr)
    optimizer.register_step_pre_hook(create_state)
    return optimizer


def adam_with_documented_ema(groups: Any, lr: float) -> Any:
    guide = (REPOSITORY / "docs/guides/extending.md").read_text()
    (code,) = [block for block in re.findall(r"```python\n(.*?)```", guide, re.DOTALL) if "def update_ema" in block]
    optimizer = torch.optim.AdamW(groups, lr)
    names = {"torch": torch, "build_optimizers": lambda: [optimizer]}
    exec(code, names)
    names["build_with_ema"]()
    return optimizer


OPTIMIZERS = {
    **{
        name: kind
        for name, kind in vars(torch.optim).items()
        if isinstance(kind, type) and name not in ("Optimizer", "LBFGS", "SparseAdam")
    },
    "dampened SGD": partial(torch.optim.SGD, momentum=0.9, dampening=0.5),
    "preloaded Adagrad": partial(torch.optim.Adagrad, initial_accumulator_value=0.5),
    "hook": adam_with_hook,
    "example": example_muon,
    "counting": Counting,
    "documented EMA": adam_with_documented_ema,
}


def build_plain(kind: Any) -> tuple[Any, Any]:
    module = torch.nn.ParameterList(torch.linspace(-1, end, 12).view(3, 4) for end in (1, 2))
    return module, kind([{"params": [weight]} for weight in module], lr=0.1)


def build_model(
    kind: Any, scheduler: Any = lambda optimizer: LambdaLR(optimizer, SCHEDULES), container: Any = None
) -> Any:
    from torchtitan.components.optimizer import OptimizersContainer

    from launcher.train.models.replica_model import ReplicaModel

    class Matrices(ReplicaModel):
        forward_backward = evaluate = _load_hf_weights = None

        def on_weights_changed(self) -> None: ...

    module, optimizer = build_plain(kind)
    model = Matrices()
    model.parts = [module]
    model.optimizer = (container or OptimizersContainer)([module], lambda _: optimizer, {})
    model._init_schedules([scheduler(optimizer)])
    model._init_optimizer_state()
    return model


def update(module: Any, optimizer: Any, step: int) -> list[Any]:
    for weight in module:
        weight.grad = (weight.detach() * 7 + step).cos()
    optimizer.step()
    return [weight.tolist() for weight in module]


def train(model: Any, steps: range) -> list[Any]:
    history = []
    for step in steps:
        model.set_learning_rate(step)
        history.append(update(model.module, model.optimizer, step))
    return history


@pytest.mark.parametrize("name", OPTIMIZERS)
@pytest.mark.parametrize("stop", [0, 4])
def test_steps_match_plain_pytorch_after_heal_and_resume(tmp_path: Path, name: str, stop: int) -> None:
    module, optimizer = build_plain(OPTIMIZERS[name])
    scheduler = LambdaLR(optimizer, SCHEDULES)
    expected = []
    for step in range(7):
        expected.append(update(module, optimizer, step))
        scheduler.step()

    source, new, ahead, resumed = (build_model(OPTIMIZERS[name]) for _ in range(4))
    assert train(source, range(stop)) == expected[:stop]
    train(ahead, range(5))
    for healed in new, ahead:
        for tensor, received in zip(healed.state(), source.state(), strict=True):
            tensor.detach().copy_(received)
    dcp.save(new.named_state(stop, 0), checkpoint_id=tmp_path)
    assert resumed.load(tmp_path) == (stop, 0)
    for model in source, new, ahead, resumed:
        assert train(model, range(stop, 7)) == expected[stop:]
        if name == "documented EMA":
            averages = [state["ema"].tolist() for state in model.optimizer.optimizers[0].state.values()]
            assert averages == [state["ema"].tolist() for state in optimizer.state.values()]


def test_adamw_keeps_its_checkpoint_keys() -> None:
    keys = {key for key in build_model(torch.optim.AdamW).named_state(0, 0) if key.startswith("optimizer.0.")}
    assert keys == {"optimizer.0.step", "optimizer.0.exp_avg", "optimizer.0.exp_avg_sq"}


@pytest.mark.parametrize("name", ["NAdam", "example"])
def test_checkpoint_with_separate_entries_for_python_values_loads(tmp_path: Path, name: str) -> None:
    source, resumed = (build_model(OPTIMIZERS[name]) for _ in range(2))
    train(source, range(4))
    state = {key: value for key, value in source.named_state(4, 0).items() if not key.startswith("optimizer.")}
    for number, entries in source.optimizer.optimizers[0].state_dict()["state"].items():
        state |= {f"optimizer.{number}.{key}": value for key, value in entries.items()}
    dcp.save(state, checkpoint_id=tmp_path)

    resumed.load(tmp_path)
    assert train(resumed, range(4, 6)) == train(source, range(4, 6))


@pytest.mark.parametrize(
    ("extra", "problem"),
    [
        (lambda *_: torch.Generator(), r"keeps a Generator in state\['extra'\]"),
        (lambda _, step: torch.ones(step), "resizes state.* after its first step"),
        (lambda *_: "x" * 9999, "bytes of Python values"),
        (lambda optimizer, _: optimizer.state.update(count=1), "key is not a parameter"),
        (lambda optimizer, step: optimizer.history.append(step), "state outside optimizer.state"),
    ],
)
def test_state_that_cannot_be_carried_is_rejected_at_startup(extra: Callable[..., object], problem: str) -> None:
    with pytest.raises(RankExit, match=problem):
        build_model(partial(Counting, extra=extra))


def adam_in_container(before_step: Callable[[Any], object], *, is_hook: bool = False) -> Any:
    from torchtitan.components.optimizer import OptimizersContainer

    class Container(OptimizersContainer):
        def step(self) -> None:
            before_step(self.optimizers[0])
            super().step()

    def with_hook(*arguments: Any) -> Any:
        container = OptimizersContainer(*arguments)
        container.register_step_pre_hook(lambda *_: before_step(container.optimizers[0]))
        return container

    return build_model(torch.optim.AdamW, container=with_hook if is_hook else Container)


@pytest.mark.parametrize("is_hook", [False, True])
def test_container_is_rejected_only_if_its_own_state_changes_the_steps(is_hook: bool) -> None:
    steps = []

    def warm_up_momentum(adam: Any) -> None:
        steps.append(1)
        adam.param_groups[0]["betas"] = (0.1 * len(steps), 0.95)

    with pytest.raises(RankExit, match=r"state outside optimizer\.state"):
        adam_in_container(warm_up_momentum, is_hook=is_hook)
    harmless, plain = adam_in_container(steps.append, is_hook=is_hook), build_model(torch.optim.AdamW)
    assert train(harmless, range(3)) == train(plain, range(3))
    assert harmless.named_state(0, 0).keys() == plain.named_state(0, 0).keys()


def add_average(adam: Any, first_step: int) -> None:
    for weight, state in adam.state.items():
        if state["step"] >= first_step:
            average = state.setdefault("ema", weight.detach().clone())
            weight.detach().lerp_(average.lerp_(weight.detach(), 0.1), 0.5)


def build_averaging(first_step: int, *, in_container: bool) -> tuple[Any, Any]:
    """Return a model, and the plain module and optimizer whose steps it must take."""
    from torchtitan.components.optimizer import OptimizersContainer

    class Container(OptimizersContainer):
        def step(self) -> None:
            super().step()
            add_average(self.optimizers[0], first_step)

    def with_hook(groups: Any, lr: float) -> Any:
        adam = torch.optim.AdamW(groups, lr)
        adam.register_step_post_hook(lambda *_: add_average(adam, first_step))
        return adam

    model = build_model(torch.optim.AdamW, container=Container) if in_container else build_model(with_hook)
    return model, build_plain(with_hook)


@pytest.mark.parametrize("in_container", [False, True])
@pytest.mark.parametrize("first_step", [1, 2, 3])
@pytest.mark.parametrize("stop", [1, 4])
def test_late_tensor_survives_a_heal_and_a_load(tmp_path: Path, in_container: bool, first_step: int, stop: int) -> None:
    source, (module, optimizer) = build_averaging(first_step, in_container=in_container)
    scheduler = LambdaLR(optimizer, SCHEDULES)
    expected = []
    for step in range(7):
        expected.append(update(module, optimizer, step))
        scheduler.step()

    new, ahead, resumed = (build_averaging(first_step, in_container=in_container)[0] for _ in range(3))
    train(source, range(stop))
    train(ahead, range(5))
    for healed in new, ahead:
        with healed.adopt_optimizer_types(source.late_optimizer_types()):
            for tensor, received in zip(healed.state(), source.state(), strict=True):
                tensor.detach().copy_(received)
    dcp.save(source.named_state(stop, 0), checkpoint_id=tmp_path)
    resumed.load(tmp_path, is_own=True)
    for model in source, new, ahead, resumed:
        assert train(model, range(stop, 7)) == expected[stop:]
        assert not model.find_uncarried_state()


@pytest.mark.parametrize(("own_steps", "source_steps"), [(2, 4), (4, 2)])
def test_failed_heal_leaves_the_late_tensors_unchanged(own_steps: int, source_steps: int) -> None:
    model, undisturbed, source = (build_averaging(3, in_container=False)[0] for _ in range(3))
    for each, steps in (model, own_steps), (undisturbed, own_steps), (source, source_steps):
        train(each, range(steps))
    with pytest.raises(ConnectionError), model.adopt_optimizer_types(source.late_optimizer_types()):
        raise ConnectionError
    assert train(model, range(own_steps, 6)) == train(undisturbed, range(own_steps, 6))


@pytest.mark.parametrize(
    ("late", "problem"),
    [(torch.Generator(), "keeps a Generator"), ([torch.ones(1)], "adds the nested tensor state['extra.0']")],
)
def test_state_that_cannot_be_carried_is_reported_in_the_step_that_adds_it(late: object, problem: str) -> None:
    model = build_model(partial(Counting, extra=lambda _, step: late if step >= 3 else None))
    train(model, range(2))
    assert not model.find_uncarried_state()
    train(model, range(2, 3))
    assert problem in model.find_uncarried_state()


def test_scheduler_with_its_own_state_is_rejected() -> None:
    with pytest.raises(RankExit, match="SGD has no LambdaLR"):
        build_model(torch.optim.SGD, partial(StepLR, step_size=2))


def error_for_state_of_rank(rank: int) -> str:
    with pytest.raises(RankExit) as error:
        build_model(partial(Counting, extra=lambda *_: torch.tensor(rank)))
    return str(error.value)


@pytest.mark.release
def test_plain_tensor_that_differs_between_ranks_is_rejected() -> None:
    assert all("0.extra differs between ranks" in error for error in run_on_ranks(2, error_for_state_of_rank))
