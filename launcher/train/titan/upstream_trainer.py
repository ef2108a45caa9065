"""torchtitan's own trainer, on the ranks of a replica group: it builds the model, and computes the steps."""

from __future__ import annotations

import dataclasses
import functools
import math
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torchtitan import train
from torchtitan.config import JobConfig
from torchtitan.protocols.model_converter import build_model_converters
from torchtitan.tools.utils import device_type

from launcher.train import llama
from launcher.train.replica_model import ReplicaModel
from launcher.train.titan import device_mesh
from launcher.train.titan.titan_model import TitanModel


class UpstreamTrainer(train.Trainer):
    """torchtitan's trainer. Data, checkpoints and other replica groups are left to this kit."""

    def __init__(self, config: JobConfig) -> None:
        off = {
            "checkpoint": config.checkpoint,
            "validation": config.validation,
            "fault_tolerance": config.fault_tolerance,
        }
        parts: dict[str, Any] = {name: dataclasses.replace(part, enable=False) for name, part in off.items()}
        parts["job"] = dataclasses.replace(config.job, print_config=False, save_config_file=None)  # said already
        parts["metrics"] = dataclasses.replace(config.metrics, enable_tensorboard=False, enable_wandb=False)
        # The norm is limited before, and alike in all groups: see `launcher.train.gradient_clipping`.
        parts["training"] = dataclasses.replace(config.training, max_norm=math.inf)
        super().__init__(dataclasses.replace(config, **parts))
        self.metrics_processor.should_log = lambda step: False
        torch.utils.deterministic.fill_uninitialized_memory = False  # see `device_mesh.set_determinism`
        self.losses: list[torch.Tensor] = []
        """Of the micro-batches of this step, each divided by the tokens of all."""
        self.before_optimizer_step: Callable[[], None] = lambda: None
        """Is called when all gradients of this group are there. If it raises something, nothing is learnt."""

    @property
    def train_spec(self) -> Any:
        """What torchtitan knows of this kind of model."""
        return self._spec

    @train_spec.setter
    def train_spec(self, usual: Any) -> None:
        model = self.job_config.model
        sizes = usual.model_args[model.flavor]
        if model.name == "llama3":
            sizes = llama.with_sizes(sizes, model.sizes)
        is_tied = getattr(sizes, "enable_weight_tying", False)
        self._spec = dataclasses.replace(
            usual,
            model_args={model.flavor: sizes},
            parallelize_fn=functools.partial(_parallelize_tied, usual.parallelize_fn)
            if is_tied
            else usual.parallelize_fn,
            build_tokenizer_fn=None,
            build_dataloader_fn=None,
        )

    def init_distributed(self) -> Any:
        return device_mesh.init_parallel_dims(self.job_config)

    def forward_backward_step(self, **micro_batch: Any) -> torch.Tensor:
        loss = super().forward_backward_step(**micro_batch)
        self.losses.append(loss.detach())
        if len(self.losses) == self.gradient_accumulation_steps:
            self.before_optimizer_step()
        return loss


def _parallelize_tied(parallelize: Callable[..., Any], module: Any, *details: Any) -> Any:
    """Divide a model among the ranks whose last layer has the weights of the embeddings."""
    with llama.keep_embeddings_tied(parallelize, module):
        model = parallelize(module, *details)
    usual = model.to_empty

    def to_empty(**options: Any) -> None:
        """Each module gets memory of its own there."""
        usual(**options)
        llama.tie_embeddings(model)

    model.to_empty = to_empty
    return model


class UpstreamModel(TitanModel):
    """The model of torchtitan's trainer."""

    def __init__(self, config: JobConfig, local_rank: int) -> None:
        ReplicaModel.__init__(self)
        self.config = config
        if device_type == "cpu":
            device_mesh.patch_histc_for_cpu()

        self._trainer = trainer = UpstreamTrainer(config)
        self.device = trainer.device
        self.dims = dims = trainer.parallel_dims
        self._init_parallel_ranks(dims.get_optional_mesh("batch"), dims.get_optional_mesh("tp"))
        self._context = trainer.train_context
        self._precision = trainer.maybe_enable_amp
        self._spec = trainer.train_spec
        self.model_args = trainer.model_args
        if getattr(self.model_args, "attn_type", "sdpa") in ("flex", "varlen"):  # for masks between texts
            trainer.tokenizer = self._tokenizer
        self._converters = build_model_converters(config, dims)
        self.flops_per_token = trainer.metrics_processor.num_flops_per_token
        self._loss = trainer.loss_fn
        self._pipeline = None
        self.parts = trainer.model_parts
        for part in self.parts:
            self._configure_fsdp_reduction(part)
        self.optimizer = trainer.optimizers
        self._lr_lambda = trainer.lr_schedulers.schedulers[0].lr_lambdas[0]
        self._init_optimizer_state()

    def train_step(
        self, step: int, samples: Iterable[torch.Tensor], count: int, agree: Callable[[torch.Tensor], None]
    ) -> None:
        """Compute a step with so many micro-batches. ``agree`` gets this rank's part of the mean loss, when all
        gradients of this group are there. If it raises something, nothing is learnt."""
        for tokens in self.expert_token_counts():  # it counts those of this step
            tokens.zero_()
        trainer = self._trainer
        trainer.gc_handler.run(step)  # torchtitan has switched off Python's own garbage collection
        trainer.gradient_accumulation_steps = count
        trainer.losses.clear()
        trainer.before_optimizer_step = lambda: agree(torch.stack(list(map(self._local_loss, trainer.losses))).sum())
        trainer.train_step(({"input": each[:, :-1]}, each[:, 1:]) for each in samples)
