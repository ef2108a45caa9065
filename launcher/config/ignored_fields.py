"""Fields of torchtitan 0.2.2's configuration that the launcher rejects or reports as having no effect.

A test goes through all fields to ensure that none is silently ignored.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from launcher.common.errors import LAUNCHER
from launcher.config.config_type import JobConfig
from launcher.config.settings import Settings

#: Fields that only LocalSGD and DiLoCo use.
SEMI_SYNC_FIELDS = tuple(
    f"fault_tolerance.{name}"
    for name in (
        "sync_steps",
        "should_quantize",
        "fragment_sync_delay",
        "fragment_update_alpha",
        "module_fqns_per_model_fragment",
        "num_fragments",
    )
)

#: Unsupported fields, each with advice on what to do instead.
UNSUPPORTED_FIELDS: Mapping[str, str] = {
    "parallelism.pipeline_parallel_schedule_csv": (
        "select one of torch's schedules with parallelism.pipeline_parallel_schedule"
    ),
    "training.enable_cpu_offload": "use more nodes per replica group (--nodes-per-replica, or sbatch -N)",
    "optimizer.early_step_in_backward": "remove it, because gradients must first be summed across the replica groups",
    "checkpoint.folder": "remove it, because checkpoints are stored in the run directory",
    "checkpoint.load_step": "set checkpoint.initial_load_path to the …/step-N directory",
    "checkpoint.initial_load_in_hf_quantized": "provide the model in bfloat16 or float32",
    "checkpoint.exclude_from_loading": "remove it, because checkpoints are always loaded in full",
    "checkpoint.create_seed_checkpoint": "debug.seed gives all replica groups the same weights",
    "checkpoint.load_only": "use --checkpoint.no-enable instead",
    "comm.mode": "remove it, because the kit does not simulate communication",
    "memory_estimation.enable": "remove it, or run torchtitan's trainer directly to estimate memory",
}

_DATALOADER_REASON = "samples are read from memory-mapped files"
#: Fields that have no effect, each with the reason unless it is obvious. Setting one produces a warning.
INEFFECTIVE_FIELDS: Mapping[str, str] = {
    "job.dump_folder": "runs are stored in the --outputs directory",
    "checkpoint.enable_first_step_checkpoint": "",
    "checkpoint.last_save_in_hf": f"`{LAUNCHER} export` writes a Hugging Face model",
    "checkpoint.last_save_model_only": "every checkpoint contains the full training state",
    "checkpoint.export_dtype": "",
    "checkpoint.async_mode": "checkpoints are always written in the background",
    "checkpoint.enable_ft_dataloader_checkpoints": "the data loader is stateless",
    "comm.train_timeout_seconds": "comm.init_timeout_seconds applies to all steps",
    "experimental.custom_args_module": "use job.custom_config_module",
    "fault_tolerance.replica_id": "the kit numbers the replica groups",
    "fault_tolerance.group_size": "set by --replicas",
    "fault_tolerance.min_replica_size": "use --min-replicas, which applies to the first step",
    "memory_estimation.disable_fake_mode": "",
    "parallelism.context_parallel_rotate_method": "",
    "profiling.enable_profiling": f"use `{LAUNCHER} profile` to trace a rank",
    "profiling.save_traces_folder": "",
    "profiling.profile_freq": "",
    "profiling.profiler_active": "",
    "profiling.profiler_warmup": "",
    "profiling.enable_memory_snapshot": "",
    "profiling.save_memory_snapshot_folder": "",
    "training.gc_freq": "",
    "training.gc_debug": "",
    "training.dataloader.num_workers": _DATALOADER_REASON,
    "training.dataloader.persistent_workers": _DATALOADER_REASON,
    "training.dataloader.pin_memory": _DATALOADER_REASON,
    "training.dataloader.prefetch_factor": _DATALOADER_REASON,
    "validation.dataloader.num_workers": _DATALOADER_REASON,
    "validation.dataloader.persistent_workers": _DATALOADER_REASON,
    "validation.dataloader.pin_memory": _DATALOADER_REASON,
    "validation.dataloader.prefetch_factor": _DATALOADER_REASON,
}

#: Flags that the launcher passes to the trainer itself, each with the alternative for users.
RESERVED_FLAGS: Mapping[str, str] = {
    "job.config_file": "pass the file as an argument of `submit`, before ` -- `, or set TFT_CONFIG",
    "job.dump_folder": "pass --outputs before ` -- `, or set TFT_OUTPUTS",
    "fault_tolerance.no_enable": "for a job without replica groups, run `sbatch llama3.1-8b-pretraining.sh`",
}


def non_default_fields(config: JobConfig, names: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    defaults = type(config)()
    for name, message in names.items():
        if _field_value(config, name) != _field_value(defaults, name):
            yield name, message


def _field_value(config: JobConfig, name: str) -> Any:
    value: object = config
    for part in name.split("."):
        value = getattr(value, part, None)
    return value


def fields_set_by(flags: Sequence[str]) -> list[str]:
    """Return the field that each argument sets, or "" for one that is not a flag.

    A negated flag keeps its ``no_`` prefix.
    """
    names = (flag.partition("=")[0].removeprefix("--").replace("-", "_") for flag in flags)
    return [name if flag.startswith("--") else "" for flag, name in zip(flags, names, strict=True)]


def find_reserved_flags(flags: Sequence[str]) -> Iterator[tuple[str, str]]:
    for name in fields_set_by(flags):
        if name in RESERVED_FLAGS:
            yield name, RESERVED_FLAGS[name]


def field_source(settings: Settings, name: str) -> str:
    """Describe where a torchtitan field was set, for messages."""
    return f"--{name}" if name in fields_set_by(settings.flags) else f"{name} in {settings.config}"
