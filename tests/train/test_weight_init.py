"""No tensor trains from uninitialized memory, and the check for that changes no model that sets all its tensors."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from launcher.common.protocol.exit_causes import Cause, RankExit
from tests.support.short_training import CONFIG

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]


@pytest.fixture
def register(monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Provide a function that defines the model `mine`: a Llama that two functions extend and initialize."""
    from torchtitan.models.llama3 import Transformer
    from torchtitan.protocols.train_spec import get_train_spec

    def register(extend: Callable[[Any], object], initialize: Callable[[Any], object] = lambda model: None) -> None:
        class Mine(Transformer):
            def __init__(self, arguments: Any) -> None:
                super().__init__(arguments)
                extend(self)

            def init_weights(self, **options: Any) -> None:
                super().init_weights(**options)
                initialize(self)

        spec = replace(get_train_spec("llama3"), model_cls=Mine)
        monkeypatch.setattr("torchtitan.protocols.train_spec._extra_train_specs", {"mine": spec})

    return register


def add_weight(model: nn.Module) -> None:
    model.added = nn.Parameter(torch.ones(4))


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.complex64, torch.int64, torch.bool])
@pytest.mark.parametrize("shape", [(), (3, 4)])
def test_unset_buffer_of_any_type_is_found(dtype: torch.dtype, shape: tuple[int, ...]) -> None:
    from launcher.train.models.weight_init import find_unset_tensors

    module = nn.Module()
    module.register_buffer("added", torch.ones(shape, dtype=dtype).t())
    module.register_buffer("empty", torch.ones(0, dtype=dtype))
    assert find_unset_tensors(module, lambda: None) == ["added"]
    for value in 0, 1:
        assert find_unset_tensors(module, lambda value=value: module.added.data.fill_(value)) == []


@pytest.mark.parametrize(
    "initialize",
    [lambda model: None, lambda model: model.added.mul_(0.5), lambda model: model.added[:2].zero_()],
    ids=["omitted", "only scaled", "partly set"],
)
def test_rank_exits_with_the_name_of_an_unset_weight(
    trainer: Callable[..., Any], register: Callable[..., None], initialize: Any
) -> None:
    register(add_weight, initialize)
    with pytest.raises(RankExit, match="init_weights does not set added") as error:
        trainer("--model.name=mine")
    assert error.value.exit_info.cause is Cause.ARGUMENTS


def test_unset_tensor_is_accepted_only_if_a_checkpoint_provides_it(
    trainer: Callable[..., Any], register: Callable[..., None], tmp_path: Path
) -> None:
    flags = "--model.name=mine", "--checkpoint.enable", "--optimizer.weight_decay=0"
    load = f"--checkpoint.initial_load_path={tmp_path}/run/checkpoint/step-1"
    register(add_weight, lambda model: model.added.fill_(3))
    trainer(*flags, "--training.steps=1").run()

    register(add_weight)
    for instance in trainer(*flags), trainer(*flags, load, name="next"):
        instance.run()
        assert instance.model.module.added.tolist() == [3] * 4

    register(lambda model: model.register_buffer("unsaved", torch.ones(4), persistent=False))
    with pytest.raises(RankExit, match="does not set unsaved"):
        trainer(*flags, load, name="last")


@pytest.mark.parametrize(
    ("name", "flavor"),
    [
        ("llama3", "debugmodel"),
        ("gpt_oss", "debugmodel"),
        pytest.param("qwen3", "debugmodel", marks=pytest.mark.release),
        pytest.param("qwen3", "debugmodel_moe", marks=pytest.mark.release),
        pytest.param("llama4", "debugmodel", marks=pytest.mark.release),
        pytest.param("deepseek_v3", "debugmodel", marks=pytest.mark.release),
    ],
)
def test_stock_model_keeps_its_initial_weights_and_gets_a_router_bias(
    monkeypatch: pytest.MonkeyPatch, name: str, flavor: str
) -> None:
    from torchtitan.protocols.train_spec import get_train_spec

    from launcher.train.models.weight_init import init_weights
    from launcher.train.titan.config import build_meta_model, load_config

    for size, value in {"n_layers": 2, "moe_inter_dim": 16}.items():
        monkeypatch.setattr(get_train_spec(name).model_args[flavor], size, value, raising=False)
    config = load_config([f"--job.config_file={CONFIG}", f"--model.name={name}", f"--model.flavor={flavor}"])
    plain, checked = (build_meta_model(config)[2].to_empty(device="cpu") for _ in range(2))
    with torch.no_grad():
        for weight in plain.parameters():
            weight.fill_(7)
        torch.manual_seed(0)
        plain.init_weights()
        torch.manual_seed(0)
        init_weights(checked, checked.init_weights, config)

    expected = plain.state_dict()
    different = {key: weight for key, weight in checked.state_dict().items() if not weight.equal(expected[key])}
    assert bool(different) == (name == "gpt_oss"), "if torchtitan sets the router's bias, remove the workaround"
    for key, weight in different.items():
        assert key.endswith("router.gate.bias")
        assert not weight.any()
