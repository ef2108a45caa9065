"""The settings of a run with its recipe. The recipe says which model learns, and how; the settings say the rest."""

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
from torchtitan.config import CommConfig, apply_overrides
from torchtitan.observability.logging import init_logger
from torchtitan.tools.utils import device_type

from launcher.preflight import titan_config
from launcher.train.debug_server import FLIGHT_RECORDER_SIZE
from launcher.train.titan4 import fields

#: Where torchtitan 0.4 is.
TORCHTITAN_DIR = str(Path(torchtitan.__file__).parents[1])
#: Seed of a configuration that names none: all replica groups must begin with equal weights.
DEFAULT_SEED = 0


def load_config(flags: Sequence[str]) -> Any:
    """The settings. Their field ``recipe`` has the recipe, ``ignored`` what it says in vain, and others what the
    trainer must know of it. Raises a ValueError if there is no such recipe, this kit cannot train it, or it does not
    fit the settings."""
    init_logger()
    file, *others = flags
    with _use_older_torchtitan():
        config = titan_config.parse_job_config(Path(file.partition("=")[2]), others)

    recipe = _load_recipe(config.model.name, config.training.seq_len)
    if problems := list(fields.find_problems(config, recipe)):
        raise ValueError(f"{config.model.name}: {'; '.join(problems)}")
    if recipe.override.imports:
        apply_overrides(recipe.override, recipe)

    config.ignored = fields.find_ignored_fields(recipe)
    _copy_recipe_to_config(config, recipe)
    _copy_config_to_recipe(recipe, config)
    if device_type == "cpu":
        from launcher.train.titan4 import cpu_fallbacks

        cpu_fallbacks.patch_for_cpu(recipe)
    config.recipe = recipe
    return config


def count_parameters(config: Any) -> int:
    """Number of the model's parameters, which take no memory here."""
    with torch.device("meta"):
        return sum(each.numel() for each in config.recipe.model.build().parameters())


def build_tokenizer(config: Any) -> Any:
    """The tokenizer of a model, which knows the tokens that begin and end a text."""
    return HuggingFaceTokenizer.Config().build(tokenizer_path=config.model.hf_assets_path)


@contextlib.contextmanager
def _use_older_torchtitan() -> Iterator[None]:
    """The settings are those of torchtitan 0.2.2, whose modules have the same names."""
    newer = {name: sys.modules.pop(name) for name in [*sys.modules] if name.partition(".")[0] == "torchtitan"}
    sys.path.remove(TORCHTITAN_DIR)
    try:
        yield
    finally:
        sys.path.insert(0, TORCHTITAN_DIR)
        sys.modules.update(newer)


def _load_recipe(name: str, length: int) -> Any:
    """Call the function that makes a recipe. Its ``name`` is ``module:function``. ``length`` is the tokens of a sample,
    for functions that take it."""
    module_name, _, function_name = name.partition(":")
    try:
        module = importlib.import_module(module_name)
    except ModuleNotFoundError as error:
        if not module_name.startswith(str(error.name)):  # it was found, and needs another one
            raise
        raise ValueError(
            f"there is no module {module_name} for the recipe {name}: it must be in this folder or in PYTHONPATH"
        ) from None

    make = getattr(module, function_name, None)
    if not callable(make):
        known = [
            each
            for each, value in vars(module).items()
            if inspect.isfunction(value) and value.__module__ == module_name
        ]
        raise ValueError(
            f"there is no recipe {function_name!r} in {module_name}: it has {', '.join(sorted(known)) or 'none'}"
        )
    takes_length = "seq_len" in inspect.signature(make).parameters
    return make(seq_len=length) if takes_length else make()


def _copy_recipe_to_config(config: Any, recipe: Any) -> None:
    """Let the settings say what the trainer and the replica groups must know of the recipe."""
    if config.checkpoint.initial_load_in_hf and not config.checkpoint.initial_load_path:
        config.checkpoint.initial_load_path = config.model.hf_assets_path  # as with torchtitan 0.2.2
    config.debug.seed = config.debug.seed or DEFAULT_SEED
    config.training.max_norm = recipe.optim.max_norm
    config.training.dtype = recipe.training.dtype
    config.activation_checkpoint.mode = "full"  # or it would be the advice if the memory is too small
    # The groups compare this: all of them must have the same recipe. The addresses of functions differ.
    content = re.sub(" at 0x[0-9a-f]+", "", repr(recipe))
    config.model.flavor = hashlib.blake2b(content.encode(), digest_size=7).hexdigest()


def _copy_config_to_recipe(recipe: Any, config: Any) -> None:
    """Let the recipe say what the settings do."""
    training = recipe.training
    training.steps = config.training.steps
    training.num_tokens_per_microbatch_per_dp_rank = config.training.local_batch_size * config.training.seq_len
    training.disable_cuda_graphs = True  # gradients leave for the other groups during the backward pass
    training.cuda_graph_per_microbatch_group = False
    recipe.optim.enable_cuda_graph = False  # the learning rate is set from outside
    recipe.checkpointer = recipe.sdc_replayer = None  # this kit has its own
    recipe.comm.init_timeout_seconds = config.comm.init_timeout_seconds
    chosen = config.comm.trace_buf_size
    recipe.comm.trace_buf_size = FLIGHT_RECORDER_SIZE if chosen == CommConfig().trace_buf_size else chosen
    recipe.debug.seed = config.debug.seed
    recipe.debug.deterministic = config.debug.deterministic
    recipe.debug.deterministic_warn_only = config.debug.deterministic_warn_only
    recipe.__post_init__()  # torchtitan looks whether all that fits together
