"""Load a recipe and merge it with the run's settings.

The recipe defines the model and how it is optimized. The settings define everything else.
"""

from __future__ import annotations

import contextlib
import hashlib
import importlib
import inspect
import re
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

import torch
import torchtitan
from torchtitan.components.tokenizer import HuggingFaceTokenizer
from torchtitan.config import CommConfig, apply_overrides  # type: ignore[attr-defined]  # mypy reads version 0.2.2
from torchtitan.observability.logging import init_logger
from torchtitan.tools.utils import device_type

from launcher.config import titan_config
from launcher.config.config_type import JobConfig
from launcher.config.recipes import torchtitan_version
from launcher.train.extras.recipes import fields
from launcher.train.extras.recipes.flash_attention import make_flash_attention_optional
from launcher.train.runtime.debug_server import FLIGHT_RECORDER_SIZE
from launcher.train.runtime.rank_signature import note_imported_code, note_version

#: The ``sys.path`` entry that contains torchtitan 0.5.
TORCHTITAN_DIR = str(Path(torchtitan.__file__).parents[1])
#: The version that this process imported, whatever has been installed since.
TORCHTITAN_VERSION = torchtitan_version()
#: Seed used if the configuration sets none. All replica groups must start with identical weights.
DEFAULT_SEED = 0


def load_config(flags: Sequence[str]) -> Any:
    """Load the run's settings, and merge them with their recipe.

    The first flag must be ``--job.config_file=FILE``. This also sets up logging and patches torchtitan.
    """
    init_logger()
    note_version("torchtitan", TORCHTITAN_VERSION)
    make_flash_attention_optional()
    file, *overrides = flags
    with _use_older_torchtitan():
        config = titan_config.parse_job_config(Path(file.partition("=")[2]), overrides)

    recipe = _load_recipe(config.model.name, config.training.seq_len)
    if problems := list(fields.find_problems(config, recipe)):
        raise ValueError(f"{config.model.name}: {'; '.join(problems)}")
    if recipe.override.imports:
        apply_overrides(recipe.override, recipe)

    config.ignored = fields.find_ignored_fields(recipe)
    _copy_recipe_to_config(config, recipe)
    _copy_config_to_recipe(recipe, config)
    if device_type == "cpu":
        from launcher.train.extras.recipes import cpu_fallbacks

        cpu_fallbacks.patch_for_cpu(recipe)
    config.recipe = recipe
    note_imported_code()
    return config


def count_parameters(config: JobConfig) -> int:
    """Count the model's parameters without allocating them."""
    with torch.device("meta"):
        return sum(parameter.numel() for parameter in config.recipe.model.build().parameters())


def build_tokenizer(config: JobConfig) -> Any:
    return HuggingFaceTokenizer.Config().build(tokenizer_path=config.model.hf_assets_path)


@contextlib.contextmanager
def _use_older_torchtitan() -> Iterator[None]:
    """Make the block import torchtitan 0.2.2, which defines the run's settings.

    Version 0.5 must be on ``sys.path``. Modules that only the block imported stay in ``sys.modules``.
    """
    newer = {name: sys.modules.pop(name) for name in list(sys.modules) if name.partition(".")[0] == "torchtitan"}
    sys.path.remove(TORCHTITAN_DIR)
    try:
        yield
    finally:
        sys.path.insert(0, TORCHTITAN_DIR)
        sys.modules.update(newer)


def _load_recipe(name: str, seq_len: int) -> Any:
    """Call the recipe function that ``name`` specifies as ``module:function``."""
    module_name, _, function_name = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not f"{module_name}.".startswith(f"{error.name}."):  # the module exists, but one of its imports is missing
            raise
        raise ValueError(
            f"cannot find module {module_name} for recipe {name}; put it in the working directory or on PYTHONPATH"
        ) from None

    recipe_fn = getattr(module, function_name, None)
    if not callable(recipe_fn):
        known = [
            attribute
            for attribute, value in vars(module).items()
            if inspect.isfunction(value) and value.__module__ == module_name
        ]
        raise ValueError(
            f"no recipe {function_name!r} in {module_name}; available: {', '.join(sorted(known)) or 'none'}"
        )
    takes_length = "seq_len" in inspect.signature(recipe_fn).parameters
    return recipe_fn(seq_len=seq_len) if takes_length else recipe_fn()


def _copy_recipe_to_config(config: JobConfig, recipe: Any) -> None:
    """Update ``config`` with the recipe values that the trainer needs."""
    if config.checkpoint.initial_load_in_hf and not config.checkpoint.initial_load_path:
        config.checkpoint.initial_load_path = config.model.hf_assets_path  # as with torchtitan 0.2.2
    config.debug.seed = config.debug.seed or DEFAULT_SEED
    config.training.max_norm = recipe.optim.max_norm
    config.training.dtype = recipe.precision.dtype
    config.activation_checkpoint.mode = "full"  # keeps out-of-memory errors from suggesting this setting
    # The groups compare the flavor, so a hash of the recipe ensures that all use the same one. Function addresses
    # differ between processes and are removed first.
    content = re.sub(" at 0x[0-9a-f]+", "", repr(recipe))
    config.model.flavor = hashlib.blake2b(content.encode(), digest_size=7).hexdigest()


def _copy_config_to_recipe(recipe: Any, config: JobConfig) -> None:
    training = recipe.training
    training.steps = max(1, config.training.steps)  # a scoring run has no steps, but builds a schedule
    training.num_tokens_per_microbatch_per_dp_rank = config.training.local_batch_size * config.training.seq_len
    training.disable_accelerator_graphs = True  # gradients are sent to other groups during the backward pass
    training.accelerator_graph_per_microbatch_group = False
    recipe.optim.enable_accelerator_graph = False  # the trainer sets the learning rate
    recipe.checkpointer = recipe.sdc_replayer = None  # the launcher provides both
    recipe.comm.init_timeout_seconds = config.comm.init_timeout_seconds
    trace_size = config.comm.trace_buf_size
    recipe.comm.trace_buf_size = FLIGHT_RECORDER_SIZE if trace_size == CommConfig().trace_buf_size else trace_size
    recipe.debug.seed = config.debug.seed
    recipe.debug.deterministic = config.debug.deterministic
    recipe.debug.deterministic_warn_only = config.debug.deterministic_warn_only
    recipe.__post_init__()  # reruns torchtitan's validation
