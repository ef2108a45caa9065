"""Fields of a recipe of torchtitan 0.4 that this kit does not follow: it refuses them, or names them as without effect.
A test goes through all fields, so that none is ignored in silence.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from operator import attrgetter
from typing import Any

from torchtitan.components.loss import ChunkedLossWrapper
from torchtitan.models.common.moe.moe import QuantileBalancedTopKRouter
from torchtitan.models.kimi_k2_7.qk_clip import QKClipFlexInnerAttention
from torchtitan.trainer import Trainer

from launcher.common.errors import LAUNCHER
from launcher.data.batches import MODEL_PARALLEL_DEGREES

#: Settings that a recipe has itself.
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

#: Fields that the launcher must know as well, and how the settings call them.
MIRRORED_FIELDS = {
    **{f"parallelism.{name}": f"parallelism.{name}" for name in MODEL_PARALLEL_DEGREES},
    "training.max_context_length": "training.seq_len",
    "debug.seed": "debug.seed",
    "debug.deterministic": "debug.deterministic",
    "debug.deterministic_warn_only": "debug.deterministic_warn_only",
}

#: Fields that ask for what this kit cannot do, and what to do instead.
UNSUPPORTED_FIELDS: Mapping[str, str] = {
    "training.enable_cpu_offload": "take more nodes for each replica group (--nodes-per-replica)",
    "optim.ema": "leave it out, because checkpoints would not have these weights",
    "optim.gradient_clipper": "leave it out, because all replica groups must limit gradients in the same way",
    "comm.backend": "leave it out: this kit trains for real",
    "create_seed_checkpoint": "debug.seed gives all replica groups the same weights",
}

#: Fields that have no effect, and what says it instead.
IGNORED_FIELDS: Mapping[str, str] = {
    "dataloader": "training.dataset",
    "tokenizer": "model.hf_assets_path",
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

#: Parts of a model that keep something of all samples which one replica group has computed in a step. (`Model` finds
#: others when it has computed the first.)
GROUP_DEPENDENT_MODULES = (QuantileBalancedTopKRouter, QKClipFlexInnerAttention)


def find_problems(config: Any, recipe: Any) -> Iterator[str]:
    """Why a recipe cannot be trained. Otherwise, nobody would notice that something of it is ignored."""
    usual = type(config)()
    for name in RECIPE_OWNED_SETTINGS:
        if attrgetter(name)(config) != attrgetter(name)(usual):
            yield f"a recipe has its own {name}: change it there, and leave it out here"
    if not isinstance(recipe, Trainer.Config):
        yield f"it returns a {type(recipe).__qualname__}, and a recipe returns a Trainer.Config"
        return
    if recipe._owner is not Trainer:
        yield (
            f"it is for {recipe._owner.__name__}, and this kit trains language models with torchtitan's own Trainer "
            "only"
        )
        return

    yield from _check_settings(config, recipe)
    for name, advice in UNSUPPORTED_FIELDS.items():
        if _differs_from_default(recipe, name):
            yield f"{name} is not supported: {advice}"
    yield from _check_model(recipe)


def find_ignored_fields(recipe: Any) -> list[str]:
    """What the recipe says in vain, and what says it instead, if that has another name."""
    return [
        name if instead == name else f"{name} ({instead})"
        for name, instead in IGNORED_FIELDS.items()
        if _differs_from_default(recipe, name)
    ]


def _differs_from_default(recipe: Any, name: str) -> bool:
    """Whether a field has another value than usual."""
    *sections, last = name.split(".")
    owner = attrgetter(".".join(sections))(recipe) if sections else recipe
    field = type(owner).__dataclass_fields__[last]
    has_factory = callable(field.default_factory)
    return bool(getattr(owner, last) != (field.default_factory() if has_factory else field.default))


def _check_settings(config: Any, recipe: Any) -> Iterator[str]:
    """Where the settings and the recipe do not fit."""
    missing = [
        f"--{setting}={wanted}"
        for name, setting in MIRRORED_FIELDS.items()
        # A seed that the recipe leaves open may be any.
        if (wanted := attrgetter(name)(recipe)) != attrgetter(setting)(config)
        and (not name.startswith("debug.") or _differs_from_default(recipe, name))
    ]
    if missing:
        yield f"add {' '.join(missing)}, as in the recipe"
    if recipe.parallelism.pipeline_parallel_degree > 1:
        yield "recipes cannot be in a pipeline yet: take tensor_parallel_degree or more nodes for each replica group"
    if config.fault_tolerance.semi_sync_method:
        yield "recipes are for the methods hsdp and ddp: leave --method out"

    tokens = config.training.local_batch_size * config.training.seq_len // recipe.parallelism.context_parallel_degree
    if isinstance(recipe.loss, ChunkedLossWrapper.Config) and tokens % recipe.loss.num_chunks:
        yield f"the {tokens} tokens of a micro-batch must be a multiple of loss.num_chunks ({recipe.loss.num_chunks})"


def _check_model(recipe: Any) -> Iterator[str]:
    if getattr(recipe.dataloader, "num_mtp_layers", 0):
        yield "it predicts several tokens at once (MTP), and this kit has one loss"
    if getattr(recipe.model, "vision_encoder", None) is not None:
        yield "it learns from images, and this kit reads text only: set model.vision_encoder to None in the recipe"
    for kind in GROUP_DEPENDENT_MODULES:
        if next(recipe.model.traverse(kind.Config), None):
            yield f"{kind.__name__} is not supported: the result would depend on which replica groups take part"
