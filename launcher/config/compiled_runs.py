"""The rules for compiled runs that the ranks share with the plan and the doctor."""

from __future__ import annotations

from dataclasses import replace

from launcher.config.config_type import JobConfig
from launcher.config.recipes import is_recipe_name

#: The manifest's key for whether the run uses the kernels of `launcher.train.titan.compilation.tune_kernels`. Runs of
#: versions up to 2.0 lack it, and their resumes and replays keep their arithmetic.
TUNED_KERNELS_KEY = "tuned_kernels"
#: The modes of activation checkpointing that leave the choice of activations to the compiler.
COMPILER_MODES = ("none", "memory_budget")
#: Pipeline schedules that compute weight gradients later than input gradients. torch cannot compile their stages.
SPLIT_BACKWARD_SCHEDULES = ("interleavedzerobubble", "zbvzerobubble", "dualpipev")


def compiles_model(config: JobConfig) -> bool:
    return bool(config.compile.enable and "model" in config.compile.components)


def splits_backward_pass(config: JobConfig) -> bool:
    parallelism = config.parallelism
    schedule = parallelism.pipeline_parallel_schedule.lower()
    return parallelism.pipeline_parallel_degree > 1 and schedule in SPLIT_BACKWARD_SCHEDULES


def resolve_compilation(config: JobConfig) -> JobConfig:
    """Turn off the compilation or the memory budget if other settings rule it out. The shipped configs enable both.

    Works around: with a budget, torch 2.13 fails on the device meshes in a layer's graph.
    """
    if splits_backward_pass(config) and compiles_model(config):
        config = replace(config, compile=replace(config.compile, enable=False))
    parallelism = config.parallelism
    has_meshes = parallelism.tensor_parallel_degree > 1 or parallelism.context_parallel_degree > 1
    can_apply_budget = compiles_model(config) and not has_meshes
    if config.activation_checkpoint.mode == "memory_budget" and not can_apply_budget:
        return _with_selective_checkpointing(config)
    return config


def without_compilation(config: JobConfig) -> JobConfig:
    """Return an uncompiled configuration that needs no more memory than ``config``."""
    if config.activation_checkpoint.mode in COMPILER_MODES:
        config = _with_selective_checkpointing(config)
    return replace(config, compile=replace(config.compile, enable=False))


def _with_selective_checkpointing(config: JobConfig) -> JobConfig:
    checkpointing = replace(config.activation_checkpoint, mode="selective", selective_ac_option="op")
    return replace(config, activation_checkpoint=checkpointing)


def may_train_uncompiled(config: JobConfig, device: str) -> bool:
    """Return whether a group that cannot compile may train uncompiled.

    It then rounds differently, which would change the result of a reproducible run. Runs on CPUs are reproducible.
    """
    is_reproducible = config.debug.deterministic or device != "cuda"
    return bool(config.compile.enable) and not is_reproducible and not is_recipe_name(config.model.name)


def describe_compilation(config: JobConfig, device: str) -> str:
    needs = f"{'gcc' if device == 'cuda' else 'g++'} and the Python headers"
    if may_train_uncompiled(config, device):
        return f"a replica group trains uncompiled, and slows the run down, if a node lacks {needs}"
    return f"every node needs {needs}"
