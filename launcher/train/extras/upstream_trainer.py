"""Run torchtitan's own trainer on the ranks of a replica group, to build the model and compute the steps."""

from __future__ import annotations

import dataclasses
import functools
from collections.abc import Callable, Iterable
from typing import Any

import torch
from torchtitan import train
from torchtitan.protocols.model_converter import build_model_converters
from torchtitan.tools.utils import device_type

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.config_type import JobConfig
from launcher.train.models import model_extensions
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.models.weight_init import init_weights
from launcher.train.titan import device_mesh
from launcher.train.titan.config import model_arguments
from launcher.train.titan.titan_model import TitanModel


class UpstreamTrainer(train.Trainer):
    """torchtitan's trainer without data loading, checkpoints and fault tolerance, which the launcher provides."""

    def __init__(self, config: JobConfig) -> None:
        disabled: dict[str, Any] = {
            "checkpoint": config.checkpoint,
            "validation": config.validation,
            "fault_tolerance": config.fault_tolerance,
        }
        sections: dict[str, Any] = {
            name: dataclasses.replace(section, enable=False) for name, section in disabled.items()
        }
        # The configuration has already been printed and saved.
        sections["job"] = dataclasses.replace(config.job, print_config=False, save_config_file=None)
        sections["metrics"] = dataclasses.replace(config.metrics, enable_tensorboard=False, enable_wandb=False)
        super().__init__(dataclasses.replace(config, **sections))
        self.metrics_processor.should_log = lambda step: False
        # see `device_mesh.set_determinism`
        torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
        self.losses: list[torch.Tensor] = []
        """Losses of this step's micro-batches, each divided by the token count of all of them."""

    @property
    def train_spec(self) -> Any:
        """torchtitan's train spec with custom model sizes, and without a tokenizer or data loader."""
        return self._spec

    @train_spec.setter
    def train_spec(self, spec: Any) -> None:
        model = self.job_config.model
        sizes = model_arguments(self.job_config, spec)
        is_tied = getattr(sizes, "enable_weight_tying", False)
        parallelize = functools.partial(_parallelize_tied, spec.parallelize_fn) if is_tied else spec.parallelize_fn
        self._spec = dataclasses.replace(
            spec,
            model_args={model.flavor: sizes},
            parallelize_fn=functools.partial(_parallelize_with_checked_init, parallelize),
            build_tokenizer_fn=None,
            build_dataloader_fn=None,
        )

    def init_distributed(self) -> Any:
        """Initialize the process group. All ranks of the group must call this."""
        return device_mesh.init_parallel_dims(self.job_config)

    def forward_backward_step(self, **micro_batch: Any) -> torch.Tensor:
        loss = super().forward_backward_step(**micro_batch)
        self.losses.append(loss.detach())
        return loss


def _parallelize_with_checked_init(parallelize: Callable[..., Any], module: Any, dims: Any, config: JobConfig) -> Any:
    """Shard a model, and patch its ``init_weights`` to reject the tensors that it leaves unset."""
    model = parallelize(module, dims, config)
    model.init_weights = functools.partial(init_weights, model, model.init_weights, config)
    return model


def _parallelize_tied(parallelize: Callable[..., Any], module: Any, *args: Any) -> Any:
    """Shard a model with tied embeddings, and patch its ``to_empty`` to keep them tied."""
    with model_extensions.keep_embeddings_tied(parallelize, module):
        model = parallelize(module, *args)
    original_to_empty = model.to_empty

    def to_empty(**options: Any) -> None:
        """Tie the weights again, because ``to_empty`` gives each module separate storage."""
        original_to_empty(**options)
        model_extensions.tie_embeddings(model)

    model.to_empty = to_empty
    return model


class UpstreamModel(TitanModel):
    """One rank's model shard and optimizer, which torchtitan's own trainer builds and steps."""

    def __init__(self, config: JobConfig, local_rank: int, settings: RankSettings) -> None:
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
        if getattr(self.model_args, "attn_type", "sdpa") in ("flex", "varlen"):  # for document masks
            trainer.tokenizer = self._tokenizer
        self._converters = build_model_converters(config, dims)
        self.flops_per_token = trainer.metrics_processor.num_flops_per_token
        self._loss = trainer.loss_fn
        self._pipeline = None
        self.parts = trainer.model_parts
        for part in self.parts:
            self._configure_fsdp_reduction(part)
        self.optimizer = trainer.optimizers
        self._init_schedules(trainer.lr_schedulers.schedulers)
        self._init_optimizer_state()

    def train_step(
        self, step: int, samples: Iterable[torch.Tensor], count: int, commit: Callable[[torch.Tensor], None]
    ) -> None:
        """Run torchtitan's step collectively on ``count`` micro-batches.

        ``commit`` receives this rank's share of the mean loss after the last backward pass, and may raise to prevent
        the optimizer step.
        """
        for tokens in self.expert_token_counts():  # count only this step's tokens
            tokens.zero_()
        trainer = self._trainer
        trainer.gc_handler.run(step)  # torchtitan disables automatic garbage collection
        trainer.gradient_accumulation_steps = count
        trainer.losses.clear()

        def commit_and_clip(*_: object, **__: object) -> None:
            commit(torch.stack(list(map(self._local_loss, trainer.losses))).sum())

        # torchtitan's own clipping may differ between groups. See `launcher.train.gradients.gradient_clipping`.
        own_clipping = train.dist_utils.clip_grad_norm_
        train.dist_utils.clip_grad_norm_ = commit_and_clip
        try:
            trainer.train_step(({"input": batch[:, :-1]}, batch[:, 1:]) for batch in samples)
        finally:
            train.dist_utils.clip_grad_norm_ = own_clipping
