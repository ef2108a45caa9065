"""The labelled lines that describe a run before it starts."""

from __future__ import annotations

import enum
import shutil
from collections.abc import Iterator, Sequence
from dataclasses import asdict
from typing import NamedTuple

from launcher.checkpoints.hf_model import HF_CONFIG_FILE, MODEL_TYPES, has_safetensors
from launcher.checkpoints.on_disk import STATE_BYTES_PER_PARAMETER
from launcher.common.formatting import format_bytes, format_duration
from launcher.common.logs import ignore_errors
from launcher.common.output import format_names
from launcher.config.config_type import JobConfig
from launcher.config.flag_lists import flatten_fields
from launcher.config.recipes import is_recipe_name
from launcher.config.save_interval import parse_save_interval
from launcher.config.settings import Settings
from launcher.preflight.resuming.setting_changes import learning_rate
from launcher.run.directory import Outputs


class Topic(enum.Enum):
    """The labels of the summary, in the order in which they are printed."""

    BLOCKER = "blocker"
    MODEL = "model"
    START = "start"
    RESOURCES = "resources"
    BATCH = "batch"
    LENGTH = "length"
    DATA = "data"
    LEARNING_RATE = "learning rate"
    VALIDATION = "validation"
    COMPILATION = "compilation"
    MEMORY = "memory"
    DURATION = "duration"
    CHECKPOINTS = "checkpoints"
    REPRODUCIBILITY = "reproducibility"
    SUGGESTION = "suggestion"


class SummaryLine(NamedTuple):
    """One fact about a run."""

    topic: Topic
    text: str


def describe_model(config: JobConfig, settings: Settings, parameters: int) -> str:
    model = config.model
    is_resized = model.sizes.dim or model.sizes.hidden_dim or model.sizes.n_layers
    name = model.name if is_resized or is_recipe_name(model.name) else f"{model.name} {model.flavor}"
    size = f", {parameters:,} parameters" if parameters else ""
    return f"{name}{size} ({settings.config})"


def describe_adopted_sizes(config: JobConfig) -> Iterator[str]:
    """Yield a line with the sizes of a model that starts from Hugging Face weights."""
    folder = config.checkpoint.initial_load_path
    if config.model.name in MODEL_TYPES and folder and has_safetensors(folder):
        sizes = {name: value for name, value in asdict(config.model.sizes).items() if value is not None}
        listed = ", ".join(f"{name} {str(value).lower().removesuffix('.0')}" for name, value in sizes.items())
        yield f"from the weights' {HF_CONFIG_FILE}: {listed}"


def describe_omitted_code(names: Sequence[str]) -> Iterator[str]:
    if names:
        yield (
            f"an export cannot contain its custom code ({format_names(names)}), so it needs your own class or "
            "--as-llama (docs/guides/extending.md#architecture)"
        )


def describe_resources(settings: Settings, method: str) -> str:
    groups, nodes = settings.replicas, settings.nodes_per_replica
    ranks = settings.local_world_size * nodes
    unit = "GPU" if settings.device == "cuda" else "CPU rank"
    size = f"{ranks} {unit}{'s' * (ranks > 1)}" + (f" on {nodes} nodes" if nodes > 1 else "")
    if not groups:
        return f"one job with {size}, without replica groups"
    count = f"{groups} to {settings.up_to}" if settings.up_to else str(groups)
    return f"{count} replica {'group' if count == '1' else 'groups, each'} with {size}; method {method}"


def describe_learning_rate(config: JobConfig, *, is_custom: bool) -> str:
    """Describe the whole schedule. ``is_custom`` means that the train spec replaces torchtitan's."""
    if is_recipe_name(config.model.name):
        return "the recipe defines it"
    optimizer, steps = config.optimizer, config.training.steps
    decay = f"weight decay {optimizer.weight_decay:g}"
    if is_custom:
        return f"{optimizer.lr:.3g}, with the train spec's schedule; {decay}"
    warmup = config.lr_scheduler.warmup_steps
    peak = (
        f"{optimizer.lr:.3g} after a warmup of {warmup:,} step{'s' * (warmup != 1)}"
        if warmup > 0
        else f"{optimizer.lr:.3g}"
    )
    last_rate = learning_rate(flatten_fields(asdict(config)), steps) if steps else 0.0
    return f"{peak}, and {last_rate:.3g} in the last step; {decay}"


def describe_validation(config: JobConfig, max_samples: int) -> str:
    """Describe the sets and the schedule. ``max_samples`` is the limit per set, or 0 if there is none."""
    validation = config.validation
    if not validation.enable:
        return "off: add `--validation.enable --validation.dataset NAME` to measure the loss on held-out data"
    names = validation.dataset_path or ", ".join(name.strip() for name in validation.dataset.split(","))
    samples = f"up to {max_samples:,} samples" if max_samples else "all samples"
    text = f"{names}, on {samples} of {validation.seq_len:,} tokens"
    if config.training.steps == 0:
        return text
    has_initial_weights = config.checkpoint.initial_load_path and config.checkpoint.initial_load_model_only
    first = "before the first step, " if has_initial_weights else ""
    return f"{text}; {first}every {validation.freq:,} steps and after the last step"


def describe_checkpoints(config: JobConfig, settings: Settings, parameters: int) -> str:
    if not config.checkpoint.enable:
        return "off, so the weights will be lost when the run ends: add `--checkpoint.enable`"
    kept = config.checkpoint.keep_latest_k
    interval = parse_save_interval(config.checkpoint.interval)
    period = f"{interval.steps:,} steps" if interval.steps else format_duration(interval.seconds)
    text = f"every {period}, keeping {f'the latest {kept}' if kept else 'all'}"
    if kept and settings.keep_every:
        text += f" and one every {settings.keep_every:,} steps"
    if settings.storage:
        text += f", uploaded to {settings.storage}"
    if not parameters:
        return text

    size = parameters * STATE_BYTES_PER_PARAMETER
    # The oldest checkpoint is deleted only after the next one is complete.
    total = f", up to {format_bytes((kept + 1) * size)} on disk" if kept and not settings.keep_every else ""
    return f"{text}; {format_bytes(size)} each{total} (calculated)"


def disk_space_warnings(config: JobConfig, settings: Settings, parameters: int, initial_step: int) -> Iterator[str]:
    """Warn if the run's checkpoints need more than the free space, which may not reflect a quota."""
    if not config.checkpoint.enable:
        return
    count = _peak_checkpoint_count(config, settings.keep_every, initial_step)
    needed = count * parameters * STATE_BYTES_PER_PARAMETER
    runs = Outputs(settings.outputs).torchft.absolute()
    with ignore_errors(OSError):
        free = shutil.disk_usage(next(folder for folder in (runs, *runs.parents) if folder.exists())).free
        if free < needed:
            yield (
                f"warning: the checkpoints will not fit: they need up to {format_bytes(needed)} (calculated) for "
                f"the scheduled saves alone, but {settings.outputs} has {format_bytes(free)} free. Free some space, "
                "keep fewer checkpoints, or export TFT_OUTPUTS to use another disk"
            )


def _peak_checkpoint_count(config: JobConfig, keep_every: int, initial_step: int) -> int:
    """Return the largest number of checkpoints on disk, which is reached during the final save."""
    kept = config.checkpoint.keep_latest_k
    interval = parse_save_interval(config.checkpoint.interval).steps
    if not interval:  # The number of saves depends on the speed, so assume that there are enough to prune.
        multiples = (config.training.steps - 1) // keep_every - initial_step // keep_every if keep_every else 0
        return int(min(multiples + max(0, kept) + 1, config.training.steps - initial_step))
    earlier = range((initial_step // interval + 1) * interval, config.training.steps, interval)
    if kept <= 0 or len(earlier) <= kept:
        return len(earlier) + 1
    permanent: int = earlier[-kept - 1] // keep_every - initial_step // keep_every if keep_every else 0
    return permanent + int(kept) + 1
