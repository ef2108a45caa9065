"""Register the edits that a user may make to a model between two attempts, each under its own model name."""

from dataclasses import replace

import torch
from torchtitan.components.optimizer import OptimizersContainer, build_optimizers
from torchtitan.models.llama3 import Transformer
from torchtitan.protocols.train_spec import get_train_spec, register_train_spec


class FrozenLlama(Transformer):
    def __init__(self, args):
        super().__init__(args)
        self.layers["1"].feed_forward.requires_grad_(False)


def build_sgd(parts, config, *_):
    return OptimizersContainer(parts, torch.optim.SGD, {"lr": config.lr, "momentum": 0.9})


def update_late_ema(optimizer, *_):
    for weight, state in optimizer.state.items():
        if state["step"] >= 3:  # The trial at startup takes two steps.
            state.setdefault("ema", weight.detach().clone()).lerp_(weight.detach(), 0.1)


def add_row_sums(optimizer, *_):
    for weight, state in optimizer.state.items():
        if state["step"] >= 3 and weight.dim() == 2:
            state["rows"] = weight.detach().sum(1)


def add_rank(optimizer, *_):
    for state in optimizer.state.values():
        if state["step"] >= 3:
            state["rank"] = torch.tensor(torch.distributed.get_rank())


def register_with_hook(name, hook):
    def build(*args):
        container = build_optimizers(*args)
        for optimizer in container:
            optimizer.register_step_post_hook(hook)
        return container

    register_train_spec(name, replace(get_train_spec("llama3"), build_optimizers_fn=build))


class CountingLlama(Transformer):
    is_saved = True

    def __init__(self, args):
        super().__init__(args)
        self.register_buffer("passes", torch.zeros(()), persistent=self.is_saved)

    def init_weights(self, *args, **kwargs):
        super().init_weights(*args, **kwargs)
        self.passes.zero_()

    def forward(self, *args, **kwargs):
        self.passes += 1
        return super().forward(*args, **kwargs)


class CachingLlama(CountingLlama):
    is_saved = False


register_with_hook("late_ema", update_late_ema)
register_with_hook("late_rows", add_row_sums)
register_with_hook("late_rank", add_rank)
register_train_spec("counting", replace(get_train_spec("llama3"), model_cls=CountingLlama))
register_train_spec("caching", replace(get_train_spec("llama3"), model_cls=CachingLlama))
register_train_spec("frozen", replace(get_train_spec("llama3"), model_cls=FrozenLlama))
register_train_spec("sgd", replace(get_train_spec("llama3"), build_optimizers_fn=build_sgd))
