"""Any class or patch of a user is custom code, and no stock layer or wrapper is."""

from __future__ import annotations

import pytest
import torch
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import FSDPModule

from launcher.train.models.custom_code import find_custom_code
from launcher.train.runtime.import_patches import prepare_device

prepare_device("cpu")  # torchtitan selects the device for all tests of this process when it is imported.

from torchtitan.models.llama3 import Transformer, TransformerModelArgs  # noqa: E402
from torchtitan.protocols.train_spec import get_train_spec  # noqa: E402


def build(model_class=Transformer):
    with torch.device("meta"):
        return model_class(TransformerModelArgs(dim=32, n_layers=2, n_heads=2, vocab_size=64))


@pytest.mark.parametrize("name", ["llama3", "llama4", "qwen3"])
def test_stock_model_has_no_custom_code(name):
    spec = get_train_spec(name)
    with torch.device("meta"):
        assert find_custom_code(spec.model_cls(spec.model_args["debugmodel"])) == []


def test_float8_compiled_wrapped_and_sharded_layers_are_no_custom_code():
    from torchao.float8 import convert_to_float8_training

    model = convert_to_float8_training(build())
    assert type(model.output).__name__ == "Float8Linear"
    model.layers["0"] = torch.compile(checkpoint_wrapper(model.layers["0"]))
    # FSDP creates such a class, whose module is that of the metaclass.
    model.__class__ = type("FSDPTransformer", (FSDPModule, Transformer), {"__module__": "abc"})
    assert find_custom_code(model) == []


def test_class_that_overrides_only_its_constructor_is_custom_code():
    class OtherEpsilon(Transformer):
        def __init__(self, arguments):
            super().__init__(arguments)
            self.norm.eps = 0.1

    (name,) = find_custom_code(build(OtherEpsilon))
    assert name.endswith("OtherEpsilon")


@pytest.mark.parametrize("method", ["init_weights", "__init__"])
def test_patch_of_any_method_is_custom_code(monkeypatch, method):
    model = build()
    monkeypatch.setattr(Transformer, method, lambda self: None)
    assert find_custom_code(model) == [f"Transformer.{method}"]
