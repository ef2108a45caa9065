"""Adapt a new run's settings to the weights from which it starts."""

from __future__ import annotations

import contextlib
from dataclasses import fields
from pathlib import Path
from typing import Any

from launcher.checkpoints import hf_model, on_disk
from launcher.common.errors import KitError, UsageError
from launcher.common.system import Echo
from launcher.config import titan_config
from launcher.config.extra_fields import ModelSizes
from launcher.config.flag_lists import flags_by_field, flatten_fields
from launcher.config.ignored_fields import fields_set_by
from launcher.config.settings import Settings
from launcher.data.mix import parse_mix
from launcher.data.tokens import TOKENIZER_FILE, find_tokenizer, is_same_tokenizer
from launcher.preflight import defaults
from launcher.preflight.batch_size import is_resume
from launcher.preflight.saved_run import find_saving_run
from launcher.run.directory import RunDir


def initial_weights_flags(folder: Path) -> list[str]:
    """Return the flags that load the weights and any tokenizer in ``folder``.

    An unusable checkpoint raises UsageError. Safetensors files are checked later.
    """
    folder = folder.absolute()
    if not hf_model.has_safetensors(folder) and (why := on_disk.checkpoint_problem(folder)):
        raise UsageError(why)

    flags = [f"--checkpoint.initial_load_path={folder}", "--checkpoint.initial_load_model_only"]
    # Use the tokenizer that a model was trained with. The copy in a run's checkpoint is only a fallback.
    if (folder / TOKENIZER_FILE).is_file() and not RunDir(folder).manifest_path.is_file():
        flags.append(f"--model.hf_assets_path={folder}")
    return flags


def fit_to_initial_weights(settings: Settings, echo: Echo) -> Settings:
    """Return the settings with the flags that the initial weights require.

    Tying the embeddings would discard a separate output layer.
    """
    if settings.kind.is_user_code or not _has_initial_load_path(settings):
        return settings
    config = titan_config.parse_job_config(settings.config, [*module_flags(settings), *settings.flags])
    if not config.checkpoint.initial_load_path:
        return settings
    folder = Path(config.checkpoint.initial_load_path)

    model_type = hf_model.MODEL_TYPES.get(config.model.name)
    flags = _size_flags(settings, folder, model_type) if model_type and not is_resume(config) else []
    if config.model.sizes.tied_embeddings and _has_untied_head(folder):
        echo(f"the output layer in {folder} differs from the embeddings, so tied_embeddings is turned off")
        flags.append("--model.sizes.no_tied_embeddings")
    if tokenizer := _replace_missing_tokenizer(config, folder):
        echo(f"there is no tokenizer in {config.model.hf_assets_path}, so the run uses the one in {tokenizer}")
        flags.append(f"--model.hf_assets_path={tokenizer}")
    return settings.model_copy(update={"flags": [*settings.flags, *flags]}) if flags else settings


def module_flags(settings: Settings) -> list[str]:
    """Return the flags without which a LocalSGD or DiLoCo config does not parse."""
    return list(defaults.default_flags(settings.flags, titan_config.load_toml(settings.config)))


def _size_flags(settings: Settings, folder: Path, model_type: str) -> list[str]:
    """Return flags for the sizes that the user has not set, so that the run need not read ``folder`` again."""
    explicit = {*flatten_fields(titan_config.load_toml(settings.config)), *flags_by_field(settings.flags)}
    saved = _read_sizes(folder, model_type)
    sizes = {name: value for name, value in saved.items() if f"model.sizes.{name}" not in explicit}
    tying = sizes.pop("tied_embeddings", None)
    flags = [f"--model.sizes.{name}={value}" for name, value in sizes.items() if value is not None]
    if tying and not _has_untied_head(folder):
        flags.append("--model.sizes.tied_embeddings")
    elif tying is not None and model_type == "qwen3":  # Its small flavors are tied.
        flags.append("--model.sizes.no_tied_embeddings")
    return flags


def _read_sizes(folder: Path, model_type: str) -> hf_model.Sizes:
    """Return the sizes in a model's ``config.json``, or those of the run that saved a checkpoint."""
    with contextlib.suppress(ValueError, KitError):  # Reported by the preflight checks.
        if hf_model.has_safetensors(folder):
            return hf_model.sizes_from_hf_config(hf_model.read_config(folder), model_type)
        if run := find_saving_run(folder):
            return {each.name: run.value(f"model.sizes.{each.name}") for each in fields(ModelSizes)}
    return {}


def _has_untied_head(folder: Path) -> bool:
    try:
        return hf_model.has_untied_head(folder) if hf_model.has_safetensors(folder) else on_disk.has_untied_head(folder)
    except ValueError:  # Reported by the preflight checks.
        return False


def _replace_missing_tokenizer(config: Any, checkpoint: Path) -> Path | None:
    """Find a copy of the checkpoint's tokenizer if the configured one is missing.

    A dataset's copy is preferred, because it is likely to exist for longer than the checkpoint.
    """
    saved = checkpoint / TOKENIZER_FILE
    is_missing = not (find_tokenizer(Path(config.model.hf_assets_path)) / TOKENIZER_FILE).is_file()
    if not (is_missing and saved.is_file() and (checkpoint / on_disk.METADATA_FILE).is_file()):
        return None
    try:
        of_dataset = Path(parse_mix(config.training.dataset, config.training.dataset_path)[0].path, "tokenizer")
    except ValueError:  # Reported by the preflight checks.
        return checkpoint
    is_usable = (of_dataset / TOKENIZER_FILE).is_file() and is_same_tokenizer(of_dataset / TOKENIZER_FILE, saved)
    return of_dataset if is_usable else checkpoint


def _has_initial_load_path(settings: Settings) -> bool:
    if "checkpoint.initial_load_path" in fields_set_by(settings.flags):
        return True
    in_file = titan_config.load_toml(settings.config) if settings.config.is_file() else {}
    return "initial_load_path" in in_file.get("checkpoint", {})
