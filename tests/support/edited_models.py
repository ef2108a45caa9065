"""Register the edits that a user may make to a model between two attempts, each under its own model name."""

from dataclasses import replace

import torch
from torchtitan.components.optimizer import OptimizersContainer
from torchtitan.models.llama3 import Transformer
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec


class FrozenLlama(Transformer):
    def __init__(self, args):
        super().__init__(args)
        self.layers["1"].feed_forward.requires_grad_(False)


def build_sgd(parts, config, *_):
    return OptimizersContainer(parts, torch.optim.SGD, {"lr": config.lr, "momentum": 0.9})


register_train_spec("frozen", replace(get_train_spec("llama3"), model_cls=FrozenLlama))
register_train_spec("sgd", replace(get_train_spec("llama3"), build_optimizers_fn=build_sgd))
