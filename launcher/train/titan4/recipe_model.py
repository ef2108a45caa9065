"""A model that torchtitan 0.4 builds, on the ranks of a replica group."""

from __future__ import annotations

import gc
import os
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import torch
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.distributed.utils import init_distributed
from torchtitan.tools.utils import device_module, device_type, get_local_device
from torchtitan.training_engine import TrainingEngine

from launcher.data import mix
from launcher.train.replica_model import ReplicaModel, fsdp_modules
from launcher.train.titan4 import hf_weights

#: Tokens that each expert has had. The trainer sums them over all replica groups.
EXPERT_TOKENS_SUFFIX = ".tokens_per_expert_E"
#: Tokens in the micro-batches so far, for `BatchWiseLoadBalanceLoss`. It begins anew with each micro-batch: the
#: result would depend on which ones a replica group computes.
CUMULATIVE_COUNTS_SUFFIX = "._cumulative_expert_counts_E"
#: Buffers that a micro-batch may change. The last one is only a figure.
MUTABLE_BUFFER_SUFFIXES = (EXPERT_TOKENS_SUFFIX, CUMULATIVE_COUNTS_SUFFIX, ".instance_acc")


class TitanModel(ReplicaModel):
    """torchtitan's engine. It computes micro-batches; the trainer of this kit does all else."""

    def __init__(self, config: Any, local_rank: int, *, dry_run: bool = False) -> None:
        """With ``is_rehearsal``, only try whether the model can be built. Then its weights take no memory."""
        super().__init__()
        self.config = config
        self.engine = _create_engine(config, local_rank)
        self.device = self.engine.device
        self.dims = dims = self.engine.parallelism_context
        self._init_parallel_ranks(dims.get_mesh("dp") if dims.dp_enabled else None, dims.get_optional_mesh("tp"))

        described = config.recipe.model
        with dims.activate_spmd(), torch.device("meta"):
            module = described.build()
        self.num_parameters, self.flops_per_token = described.get_nparams_and_flops(module, config.training.seq_len)
        if dry_run:
            return

        self._require_memory()
        self.engine.initialize(hf_assets_path="")
        self.parts = self.engine.model_parts
        for part in self.parts:
            self._configure_fsdp_reduction(part)

        self._deferred_grad_hooks: list[Callable[[Any], None]] = []
        """Who takes the gradient of tied embeddings. Works around: FSDP hands it over in two portions, and the first is
        no sum."""
        if getattr(described, "enable_weight_tying", False):
            self.module.lm_head.weight.register_post_accumulate_grad_hook = self._deferred_grad_hooks.append

        self.optimizer = self.engine.optim.optimizers
        self._lr_lambda = self.engine.optim.lr_schedulers.schedulers[0].lr_lambdas[0]  # one for all optimizers
        self._init_optimizer_state()

        _, self._eos_id = mix.boundary_token_ids(config.training.dataset, config.training.dataset_path) or (None, None)
        """The token that ends a text."""
        self._cumulative_counts = [
            buffer for name, buffer in self._buffers() if name.endswith(CUMULATIVE_COUNTS_SUFFIX)
        ]
        self._micro_batches_done = 0
        """Micro-batches so far."""

    def expert_token_counts(self) -> list[torch.Tensor]:
        return [buffer for name, buffer in self._buffers() if name.endswith(EXPERT_TOKENS_SUFFIX)]

    def on_weights_changed(self) -> None:
        """Nothing follows from them here."""

    def _load_hf_weights(self, folder: Path) -> None:
        hf_weights.load(self.module, self.config.recipe.model, folder)

    def forward_backward(self, samples: torch.Tensor, tokens: int) -> torch.Tensor:
        before = self._buffer_versions()
        for count in self._cumulative_counts:
            count.zero_()
        result = self.engine.forward_backward(
            microbatch_groups=[[self._pack_micro_batch(samples)]],
            global_loss_token_counts=tokens,
            global_routing_token_counts=torch.tensor([tokens]),
        )
        for take in self._deferred_grad_hooks:
            take(self.module.lm_head.weight)
        self._micro_batches_done += 1
        if self._micro_batches_done == 2:  # in the first one, a part may have prepared itself
            self._require_unchanged_buffers(before)
        return self._local_loss(result.loss)

    def _buffer_versions(self) -> Mapping[str, tuple[int, int]]:
        """Which tensor each buffer is, and how often it was changed. Not those that may change."""
        return {
            name: (id(buffer), buffer._version)
            for name, buffer in self._buffers()
            if not name.endswith(MUTABLE_BUFFER_SUFFIXES)
        }

    def _require_unchanged_buffers(self, before: Mapping[str, tuple[int, int]]) -> None:
        """End this rank if the model has kept something of a micro-batch. The other replica groups would not have it,
        and their weights would differ. ``before`` is what `_buffer_versions` was."""
        if changed := [name for name, version in self._buffer_versions().items() if version != before[name]]:
            sys.exit(
                f"error: {self.config.model.name} cannot be trained by replica groups: {changed[0]} changes with each "
                "micro-batch, so the result would depend on which groups take part"
            )

    @torch.no_grad()
    def evaluate(self, samples: torch.Tensor) -> torch.Tensor:
        self.module.eval()
        with self.dims.activate_spmd():
            inputs, labels, extra, _ = self.module.preprocess_inputs(
                self._pack_micro_batch(samples).to_input_dict(self.device),
                parallelism_context=self.dims,
                parallelism=self.engine.config.parallelism,
                max_context_length=self.config.training.seq_len,
            )
            loss, _ = self.engine.loss_fn(self.module(inputs, **extra), labels)
        for unit in fsdp_modules(self.module):
            unit.reshard()  # else some layers would keep these weights after the next heal
        self.module.train()
        return self._local_loss(loss)

    def _pack_micro_batch(self, samples: torch.Tensor) -> TokenizedTrainingMicrobatch:
        """All samples in one row. The positions say where a text begins: the model sees each text by itself."""
        inputs = samples[:, :-1]
        places = torch.arange(inputs.shape[1]).expand_as(inputs)
        begins = torch.zeros_like(places)
        if self._eos_id is not None:
            begins[:, 1:] = torch.where(inputs[:, :-1] == self._eos_id, places[:, 1:], 0)
        return TokenizedTrainingMicrobatch(
            input=inputs.flatten(),
            labels=samples[:, 1:].flatten(),
            positions=(places - begins.cummax(1).values).flatten(),
            padding_mask=torch.zeros(inputs.numel(), dtype=torch.bool),
            loss_token_counts=torch.tensor(inputs.numel()),
            routing_token_counts=torch.tensor([inputs.numel()]),
        )


def _create_engine(config: Any, local_rank: int) -> TrainingEngine:
    """Connect the ranks of this replica group."""
    recipe = config.recipe
    folder = config.job.dump_folder
    os.environ["LOCAL_RANK"] = str(local_rank)  # torchtitan reads it
    device_module.set_device(get_local_device())
    # The engine would connect the ranks of GPUs with NCCL only, and this trainer also sums on the CPU.
    init_distributed(recipe.comm, enable_cpu_backend=device_type != "cpu", base_folder=folder)
    engine = TrainingEngine(recipe, model_config=recipe.model, max_num_documents=None, output_dir=folder)
    torch.utils.deterministic.fill_uninitialized_memory = False  # it would fill each new tensor
    gc.enable()  # the engine would look for garbage at its own steps, which do not count here
    return engine
