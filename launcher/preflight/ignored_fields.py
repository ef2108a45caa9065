"""Fields of torchtitan 0.2.2's configuration that this kit does not follow: it refuses them, or names them as without
effect. A test goes through all fields, so that none is ignored in silence.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from launcher.common.errors import LAUNCHER
from launcher.settings import Settings

#: Fields of the methods whose groups train by themselves between two syncs. Other methods have no use for them.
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

#: Fields that ask for what this kit cannot do, and what to do instead.
UNSUPPORTED_FIELDS: Mapping[str, str] = {
    "parallelism.pipeline_parallel_schedule_csv": (
        "name one of torch's schedules in parallelism.pipeline_parallel_schedule"
    ),
    "training.enable_cpu_offload": "take more nodes for each replica group (--nodes-per-replica)",
    "optimizer.early_step_in_backward": "leave it out, because gradients are first summed between the replica groups",
    "checkpoint.folder": "leave it out, because checkpoints are in the folder of the run",
    "checkpoint.load_step": "name the folder …/step-N in checkpoint.initial_load_path",
    "checkpoint.initial_load_in_hf_quantized": "give the model in bfloat16 or float32",
    "checkpoint.exclude_from_loading": "leave it out, because a checkpoint is loaded as a whole",
    "checkpoint.create_seed_checkpoint": "debug.seed gives all replica groups the same weights",
    "checkpoint.load_only": "use --checkpoint.no-enable instead",
    "comm.mode": "leave it out: this kit trains for real",
    "memory_estimation.enable": "leave it out: torchtitan's own trainer estimates the memory",
}

_DATALOADER_REASON = "samples are read from memory-mapped files"
#: Fields that change nothing here, and why if that is not obvious. The user is told of them.
INEFFECTIVE_FIELDS: Mapping[str, str] = {
    "job.dump_folder": "runs are in the folder of --outputs",
    "checkpoint.enable_first_step_checkpoint": "",
    "checkpoint.last_save_in_hf": f"`{LAUNCHER} export` writes a Hugging Face model",
    "checkpoint.last_save_model_only": "each checkpoint has the whole state",
    "checkpoint.export_dtype": "",
    "checkpoint.async_mode": "checkpoints are always written in the background",
    "checkpoint.enable_ft_dataloader_checkpoints": "there is no state of a data loader",
    "comm.train_timeout_seconds": "comm.init_timeout_seconds is for all steps",
    "experimental.custom_args_module": "use job.custom_config_module",
    "fault_tolerance.replica_id": "the kit numbers the replica groups",
    "fault_tolerance.group_size": "--replicas says it",
    "fault_tolerance.min_replica_size": "--min-replicas is for the first step",
    "memory_estimation.disable_fake_mode": "",
    "parallelism.context_parallel_rotate_method": "",
    "profiling.enable_profiling": f"`{LAUNCHER} profile` writes what a rank does",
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

#: Flags that the kit gives to its trainer itself, and what a person types instead.
RESERVED_FLAGS: Mapping[str, str] = {
    "job.config_file": "give the file as an argument of `submit`, before ` -- `, or in TFT_CONFIG",
    "job.dump_folder": "say --outputs before ` -- `, or TFT_OUTPUTS",
    "fault_tolerance.no_enable": "for a job without replica groups: `sbatch llama3.1-8b-pretraining.sh`",
}


def non_default_fields(config: Any, names: Mapping[str, str]) -> Iterator[tuple[str, str]]:
    """Fields that have another value than usual, with what is said of them."""
    usual = type(config)()
    for name, words in names.items():
        if _field_value(config, name) != _field_value(usual, name):
            yield name, words


def _field_value(config: Any, name: str) -> Any:
    """A field; None if this configuration has no such field."""
    for part in name.split("."):
        config = getattr(config, part, None)
    return config


def fields_set_by(flags: Sequence[str]) -> list[str]:
    """The field that each of these flags sets. Empty for a word that is none: the value of the flag before it."""
    names = (flag.partition("=")[0].removeprefix("--").replace("-", "_") for flag in flags)
    return [name if flag.startswith("--") else "" for flag, name in zip(flags, names, strict=True)]


def find_reserved_flags(flags: Sequence[str]) -> Iterator[tuple[str, str]]:
    """Flags that only the kit may set, with what a person types instead."""
    for name in fields_set_by(flags):
        if name in RESERVED_FLAGS:
            yield name, RESERVED_FLAGS[name]


def field_source(settings: Settings, name: str) -> str:
    """Where the user has set a field of torchtitan's configuration: as a flag, or in the config file."""
    return f"--{name}" if name in fields_set_by(settings.flags) else f"{name} in {settings.config}"
