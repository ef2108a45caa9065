"""A torchtitan 0.5 model, sharded over the ranks of a replica group."""

from __future__ import annotations

import contextlib
import gc
import os
import sys
from collections.abc import Callable, Iterator, Mapping
from contextlib import AbstractContextManager
from functools import partial
from pathlib import Path
from typing import Any
from unittest.mock import patch

import torch
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.distributed.utils import init_distributed
from torchtitan.models.base.model import BaseModel
from torchtitan.tools.utils import device_module, device_type, get_local_device
from torchtitan.training_engine import TrainingEngine

from launcher.common.protocol.rank_settings import RankSettings
from launcher.config.config_type import JobConfig
from launcher.data import mix
from launcher.train.extras.recipes import hf_weights
from launcher.train.models.replica_model import ReplicaModel
from launcher.train.models.weight_init import init_weights
from launcher.train.runtime.flight_recorder import preserve_recorder_settings

#: Buffer with the number of tokens routed to each expert. The trainer sums it over all replica groups.
EXPERT_TOKENS_SUFFIX = ".tokens_per_expert_E"
#: Buffer in which `BatchWiseLoadBalanceLoss` accumulates token counts across micro-batches. It is reset before each
#: micro-batch; otherwise the result would depend on which micro-batches a replica group computes.
CUMULATIVE_COUNTS_SUFFIX = "._cumulative_expert_counts_E"
#: Buffers that a micro-batch is allowed to modify. The last one is only a metric.
MUTABLE_BUFFER_SUFFIXES = (EXPERT_TOKENS_SUFFIX, CUMULATIVE_COUNTS_SUFFIX, ".instance_acc")


class TitanModel(ReplicaModel):
    """One rank's shard of a torchtitan 0.5 model and its optimizer, computed by torchtitan's training engine."""

    _expert_counts_name = EXPERT_TOKENS_SUFFIX.removeprefix(".")

    def __init__(self, config: JobConfig, local_rank: int, settings: RankSettings, *, dry_run: bool = False) -> None:
        """Build this rank's model shard and optimizer.

        All ranks of the group must call this, because it initializes the process group. ``dry_run`` builds only the
        unsharded model, on the meta device.
        """
        super().__init__()
        self.config = config
        self.engine = _create_engine(config, local_rank)
        self.device = self.engine.device
        self.dims = dims = self.engine.parallelism_context
        self._init_parallel_ranks(dims.get_mesh("dp") if dims.dp_enabled else None, dims.get_optional_mesh("tp"))

        model_config = config.recipe.model
        with dims.activate_spmd(), torch.device("meta"):
            module = model_config.build()
        self.num_parameters, _ = model_config.get_parameter_counts(module)
        length = config.training.seq_len
        one_sample = {"positions": torch.arange(length), "padding_mask": torch.zeros(length, dtype=torch.bool)}
        self.flops_per_token = model_config.build_flops_estimator(module, seq_len=length)(one_sample) // length
        if dry_run:
            self.parts = [module]
            return

        config.parallelism.data_parallel_replicate_degree = dims.dp_replicate  # The memory estimates read this.
        self._require_memory(settings)
        with _reject_unset_tensors(type(module), config):
            self.engine.initialize(hf_assets_path="")
        self.parts = self.engine.model_parts
        for part in self.parts:
            self._configure_fsdp_reduction(part)

        self._deferred_grad_hooks: list[Callable[[Any], None]] = []
        """Gradient hooks of the tied embeddings, which `forward_backward` calls after the backward pass.

        Works around: FSDP delivers this gradient in two portions, so a normal hook would first see an incomplete sum.
        """
        if getattr(model_config, "enable_weight_tying", False):
            self.module.lm_head.weight.register_post_accumulate_grad_hook = self._deferred_grad_hooks.append

        self.optimizer = self.engine.optim.optimizers
        self._init_schedules(self.engine.optim.lr_schedulers.schedulers)
        self._init_optimizer_state()

        _, self._eos_id = mix.boundary_token_ids(config.training.dataset, config.training.dataset_path) or (None, None)
        """ID of the token that ends a document, or None if the dataset does not specify one."""
        self._cumulative_counts = [
            buffer for name, buffer in self._buffers() if name.endswith(CUMULATIVE_COUNTS_SUFFIX)
        ]
        self._micro_batches_done = 0

    def on_weights_changed(self) -> None:
        """Do nothing, because no state is derived from the weights."""

    def _load_hf_weights(self, folder: Path) -> None:
        hf_weights.load(self.module, self.config.recipe.model, folder)

    def forward_backward(self, samples: torch.Tensor, tokens: int) -> torch.Tensor:
        """Accumulate gradients collectively, and return this rank's share of the mean loss.

        ``tokens`` is the number of tokens in the whole step.
        """
        before = self._buffer_versions()
        for count in self._cumulative_counts:
            count.zero_()
        result = self.engine.forward_backward(
            microbatch_groups=[[self._pack_micro_batch(samples)]],
            global_loss_token_counts=tokens,
            global_routing_token_counts=torch.tensor([tokens]),
        )
        for hook in self._deferred_grad_hooks:
            hook(self.module.lm_head.weight)
        self._micro_batches_done += 1
        if self._micro_batches_done == 2:  # the first micro-batch may initialize buffers lazily
            self._require_unchanged_buffers(before)
        return self._local_loss(result.loss)

    def _buffer_versions(self) -> Mapping[str, tuple[int, int]]:
        return {
            name: (id(buffer), buffer._version)
            for name, buffer in self._buffers()
            if not name.endswith(MUTABLE_BUFFER_SUFFIXES)
        }

    def _require_unchanged_buffers(self, before: Mapping[str, tuple[int, int]]) -> None:
        """Exit if a buffer changed, which would make the groups' weights diverge."""
        if changed := [name for name, version in self._buffer_versions().items() if version != before[name]]:
            sys.exit(
                f"error: {self.config.model.name} cannot be trained by replica groups: {changed[0]} changes with each "
                "micro-batch, so the result would depend on which groups take part"
            )

    @contextlib.contextmanager
    def evaluation_mode(self) -> Iterator[None]:
        with super().evaluation_mode(), self.dims.activate_spmd():
            yield

    def evaluate(self, samples: torch.Tensor) -> torch.Tensor:
        """Compute this rank's summed loss collectively."""
        with self.evaluation_mode():
            inputs, labels, extra, _ = self.module.preprocess_inputs(
                self._pack_micro_batch(samples).to_input_dict(self.device),
                parallelism_context=self.dims,
                parallelism=self.engine.config.parallelism,
            )
            loss, _ = self.engine.loss_fn(self.module(inputs, **extra), labels)
        return self._local_loss(loss)

    def _pack_micro_batch(self, samples: torch.Tensor) -> TokenizedTrainingMicrobatch:
        """Pack the samples into one row, restarting the positions at each document.

        The restarts keep the attention of the documents separate. If the dataset specifies no EOS ID, each sample
        counts as one document.
        """
        inputs = samples[:, :-1]
        indices = torch.arange(inputs.shape[1]).expand_as(inputs)
        starts = torch.zeros_like(indices)
        if self._eos_id is not None:
            starts[:, 1:] = torch.where(inputs[:, :-1] == self._eos_id, indices[:, 1:], 0)
        return TokenizedTrainingMicrobatch(
            input=inputs.flatten(),
            labels=samples[:, 1:].flatten(),
            positions=(indices - starts.cummax(1).values).flatten(),
            padding_mask=torch.zeros(inputs.numel(), dtype=torch.bool),
            loss_token_counts=torch.tensor(inputs.numel()),
            routing_token_counts=torch.tensor([inputs.numel()]),
        )


def _reject_unset_tensors(model_class: type[BaseModel], config: JobConfig) -> AbstractContextManager[object]:
    """Check ``init_weights`` on the class, because the engine builds and initializes its model in one call."""
    original = model_class.init_weights

    def initialize(module: torch.nn.Module, **options: object) -> None:
        init_weights(module, partial(original, module), config, **options)

    return patch.object(model_class, "init_weights", initialize)


def _create_engine(config: JobConfig, local_rank: int) -> TrainingEngine:
    """Initialize the process group and the engine. All ranks of the group must call this."""
    recipe = config.recipe
    folder = config.job.dump_folder
    os.environ["LOCAL_RANK"] = str(local_rank)  # torchtitan reads it
    device_module.set_device(get_local_device())
    # On GPUs the engine would initialize only NCCL, but the trainer also reduces CPU tensors.
    with preserve_recorder_settings(device_type):
        init_distributed(recipe.comm, enable_cpu_backend=device_type != "cpu", base_folder=folder)
    engine = TrainingEngine(
        recipe, model_config=recipe.model, precision=recipe.precision, max_num_documents=None, output_dir=folder
    )
    # avoids filling every new tensor
    torch.utils.deterministic.fill_uninitialized_memory = False  # type: ignore[attr-defined]
    gc.enable()  # the engine collects garbage only in its own step loop, which is not used
    return engine
