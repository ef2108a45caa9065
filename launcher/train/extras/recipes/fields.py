"""Fields of a torchtitan 0.5 recipe that the launcher rejects or reports as ignored.

A test goes through all recipe fields to ensure that none is ignored silently.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from importlib.util import find_spec
from operator import attrgetter
from typing import Any

from torchtitan.components.loss import ChunkedLossWrapper
from torchtitan.models.common.moe.moe import QuantileBalancedTopKRouter
from torchtitan.models.kimi_k2_7.qk_clip import QKClipFlexInnerAttention
from torchtitan.trainer import Trainer

from launcher.common.errors import LAUNCHER
from launcher.config.config_type import JobConfig
from launcher.data.batches import MODEL_PARALLEL_DEGREES

#: Run settings that must keep their defaults because the recipe defines them.
RECIPE_OWNED_SETTINGS = (
    "optimizer",
    "lr_scheduler",
    "activation_checkpoint",
    "compile",
    "quantize",
    "model.flavor",
    "model.converters",
    "model.sizes",
    "training.max_norm",
    "training.dtype",
    "training.mixed_precision_param",
    "training.mixed_precision_reduce",
    "experimental.custom_import",
)

#: Recipe fields that the launcher also needs, mapped to the run setting that must match.
MIRRORED_FIELDS = {
    **{f"parallelism.{name}": f"parallelism.{name}" for name in MODEL_PARALLEL_DEGREES},
    "model.max_context_length": "training.seq_len",
    "debug.seed": "debug.seed",
    "debug.deterministic": "debug.deterministic",
    "debug.deterministic_warn_only": "debug.deterministic_warn_only",
}

#: Recipe fields that the kit does not support, mapped to advice for the user.
UNSUPPORTED_FIELDS: Mapping[str, str] = {
    "parallelism.fsdp_enable_cpu_offloading": "use more nodes per replica group (--nodes-per-replica, or sbatch -N)",
    "optim.ema": "remove it, because checkpoints would not contain the averaged weights",
    "optim.gradient_clipper": "remove it, because all replica groups must clip gradients in the same way",
    "comm.backend": "remove it, because the kit needs the default backend to train",
    "create_seed_checkpoint": "use debug.seed to give all replica groups the same weights",
}

#: Recipe fields that have no effect, mapped to the setting or command that replaces them.
IGNORED_FIELDS: Mapping[str, str] = {
    "dataloader": "training.dataset",
    "tokenizer": "model.hf_assets_path",
    "vision_processor": "training.dataset",
    "hf_assets_path": "model.hf_assets_path",
    "validator": "validation.enable",
    "metrics": "metrics.log_freq",
    "checkpointer": "checkpoint.enable",
    "dump_folder": "--outputs",
    "profiler": f"`{LAUNCHER} profile`",
    "sdc_replayer": "--compare-every",
    "training.steps": "training.steps",
    "training.num_tokens_per_microbatch_per_dp_rank": "training.local_batch_size",
    "training.num_tokens_per_train_step": "training.global_batch_size",
    "comm.init_timeout_seconds": "comm.init_timeout_seconds",
    "comm.train_timeout_seconds": "comm.init_timeout_seconds",
    "comm.trace_buf_size": "comm.trace_buf_size",
    "debug.print_config": "job.print_config",
    "debug.save_config_file": "job.save_config_file",
}

#: Modules whose state depends on all the samples that one replica group computed in a step. `TitanModel` detects other
#: such modules at run time if they change a buffer in its second micro-batch.
GROUP_DEPENDENT_MODULES = (QuantileBalancedTopKRouter, QKClipFlexInnerAttention)


def find_problems(config: JobConfig, recipe: Any) -> Iterator[str]:
    """Yield the recipe's unsupported features and its conflicts with ``config``."""
    defaults = type(config)()
    for name in RECIPE_OWNED_SETTINGS:
        if attrgetter(name)(config) != attrgetter(name)(defaults):
            yield f"the recipe defines {name}; change it in the recipe and remove it from the settings"
    if not isinstance(recipe, Trainer.Config):
        yield f"the function returns a {type(recipe).__qualname__}, but a recipe must return a Trainer.Config"
        return
    if recipe._owner is not Trainer:
        yield (
            f"the recipe is for {recipe._owner.__name__}, but the kit supports only language models that use "
            "torchtitan's Trainer"
        )
        return

    yield from _check_settings(config, recipe)
    for name, advice in UNSUPPORTED_FIELDS.items():
        if _differs_from_default(recipe, name):
            yield f"{name} is not supported: {advice}"
    yield from _check_model(recipe)


def find_ignored_fields(recipe: Any) -> list[str]:
    """List the ignored fields that the recipe sets, with their replacements."""
    return [
        name if replacement == name else f"{name} ({replacement})"
        for name, replacement in IGNORED_FIELDS.items()
        if _differs_from_default(recipe, name)
    ]


def _differs_from_default(recipe: Any, name: str) -> bool:
    *sections, last = name.split(".")
    owner = attrgetter(".".join(sections))(recipe) if sections else recipe
    field = type(owner).__dataclass_fields__[last]
    has_factory = callable(field.default_factory)
    return bool(getattr(owner, last) != (field.default_factory() if has_factory else field.default))


def _missing_flags(config: JobConfig, recipe: Any) -> Iterator[str]:
    """Yield the flags that would make the settings match the recipe."""
    for name, setting in MIRRORED_FIELDS.items():
        wanted = attrgetter(name)(recipe)
        if wanted == attrgetter(setting)(config):
            continue
        # Debug fields, such as the seed, must match only if the recipe sets them.
        is_left_to_run = name.startswith("debug.") and not _differs_from_default(recipe, name)
        if not is_left_to_run:
            yield f"--{setting}={wanted}"


def _check_settings(config: JobConfig, recipe: Any) -> Iterator[str]:
    missing = list(_missing_flags(config, recipe))
    if missing:
        yield f"add {' '.join(missing)} to match the recipe"
    if recipe.parallelism.pipeline_parallel_degree > 1:
        yield "recipes cannot be pipelined yet; use tensor_parallel_degree or more nodes per replica group"
    if config.fault_tolerance.semi_sync_method:
        yield "recipes support only the hsdp and ddp methods; remove --method"

    tokens = config.training.local_batch_size * config.training.seq_len // recipe.parallelism.context_parallel_degree
    if isinstance(recipe.loss, ChunkedLossWrapper.Config) and tokens % recipe.loss.num_chunks:
        yield f"the {tokens} tokens of a micro-batch must be a multiple of loss.num_chunks ({recipe.loss.num_chunks})"


def _check_model(recipe: Any) -> Iterator[str]:
    if getattr(recipe.dataloader, "num_mtp_layers", 0):
        yield "the recipe uses multi-token prediction (MTP), but the kit supports only one loss"
    if getattr(recipe.model, "vision_encoder", None) is not None:
        yield "the recipe trains on images, but the kit reads only text; use the text-only model of that family"
    needs_attn_gym = recipe.model._owner.__name__ == "DeepSeekV4Model"  # The other such models fail when built.
    if needs_attn_gym and not find_spec("attn_gym"):
        yield "DeepSeek-V4 needs attn-gym 0.0.21, which the kit does not install; install it, or choose another model"
    for kind in GROUP_DEPENDENT_MODULES:
        if next(recipe.model.traverse(kind.Config), None):
            yield f"{kind.__name__} is not supported: the result would depend on which replica groups take part"
