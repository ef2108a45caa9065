"""No field of torchtitan's config is ignored silently."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.config import field_errors, titan_config
from launcher.config.ignored_fields import (
    INEFFECTIVE_FIELDS,
    SEMI_SYNC_FIELDS,
    UNSUPPORTED_FIELDS,
    find_reserved_flags,
    non_default_fields,
)

FT_MODULE_FLAG = "--job.custom_config_module=torchtitan.components.ft.config"


#: The fields that the built-in trainer supports, by section.
SUPPORTED_FIELDS = {
    "job": "config_file description print_config save_config_file custom_config_module",
    "fault_tolerance": "enable process_group process_group_timeout_ms semi_sync_method",
    "metrics": "log_freq enable_tensorboard disable_color_printing save_tb_folder save_for_all_ranks enable_wandb",
    "model": "name flavor hf_assets_path tokenizer_path converters print_after_conversion",
    "model.sizes": "dim hidden_dim n_layers n_heads n_kv_heads head_dim vocab_size norm_eps rope_theta rope_factor "
    "rope_low_freq_factor rope_high_freq_factor rope_original_length tied_embeddings",
    "optimizer": "name lr beta1 beta2 eps weight_decay implementation",
    "lr_scheduler": "warmup_steps total_steps decay_ratio decay_type min_lr_factor",
    "training": "dataset dataset_path local_batch_size global_batch_size seq_len max_norm steps dtype "
    "mixed_precision_param mixed_precision_reduce data_position skip_steps allow_changed_data resumed_run "
    "replayed_run batch_schedule fit_batch_to_groups tokens",
    "parallelism": "data_parallel_replicate_degree data_parallel_shard_degree fsdp_reshard_after_forward "
    "tensor_parallel_degree disable_loss_parallel enable_async_tensor_parallel context_parallel_degree "
    "context_parallel_load_balancer expert_parallel_degree expert_tensor_parallel_degree "
    "expert_parallel_comm_backend pipeline_parallel_degree pipeline_parallel_schedule "
    "pipeline_parallel_microbatch_size pipeline_parallel_layers_per_stage pipeline_parallel_first_stage_less_layers "
    "pipeline_parallel_last_stage_less_layers pipeline_parallel_expert_parallel_overlap module_fqns_per_model_part",
    "checkpoint": "enable interval initial_load_path initial_load_model_only initial_load_in_hf keep_latest_k",
    "activation_checkpoint": "mode selective_ac_option per_op_sac_force_recompute_mm_shapes_by_fqns early_stop "
    "memory_budget visualize_memory_budget_pareto preserve_rng_state determinism_check debug",
    "compile": "enable components backend",
    "quantize.linear.float8": "enable_fsdp_float8_all_gather precompute_float8_dynamic_scale_for_fsdp recipe_name "
    "filter_fqns emulate",
    "quantize.linear.mx": "mxfp8_dim1_cast_kernel_choice recipe_name filter_fqns",
    "quantize.grouped_mm.float8": "fqns",
    "quantize.grouped_mm.mx": "recipe_name fqns",
    "comm": "init_timeout_seconds trace_buf_size save_traces_folder save_traces_file_prefix",
    "experimental": "custom_import",
    "validation": "enable dataset dataset_path local_batch_size seq_len freq steps",
    "debug": "seed deterministic deterministic_warn_only ordered_sums moe_force_load_balance",
}
ALL_FIELDS = [*field_errors.field_names(type(titan_config.parse_job_config(Path("/dev/null"), [FT_MODULE_FLAG])))]


def test_every_torchtitan_field_is_classified_as_supported_unsupported_or_ineffective() -> None:
    """If this fails after a torchtitan upgrade, check whether the trainer supports the new field."""
    supported = [f"{section}.{name}" for section, names in SUPPORTED_FIELDS.items() for name in names.split()]
    assert sorted([*supported, *SEMI_SYNC_FIELDS, *UNSUPPORTED_FIELDS, *INEFFECTIVE_FIELDS]) == sorted(ALL_FIELDS)


def test_ineffective_and_unsupported_config_fields_are_listed_only_if_changed() -> None:
    flags = [FT_MODULE_FLAG, "--training.gc_freq=5", "--training.dataloader.num_workers=4", "--checkpoint.load_step=5"]
    config = titan_config.parse_job_config(Path("/dev/null"), flags)
    assert [name for name, _ in non_default_fields(config, INEFFECTIVE_FIELDS)] == [
        "training.gc_freq",
        "training.dataloader.num_workers",
    ]
    assert dict(non_default_fields(config, UNSUPPORTED_FIELDS)).keys() == {"checkpoint.load_step"}


def test_torchtitan_flags_reserved_for_launcher_are_detected_with_dashes_or_underscores() -> None:
    flags = ["--job.dump-folder=x", "--job.config_file", "--training.steps", "5", "--fault_tolerance.no-enable"]
    assert [name for name, _ in find_reserved_flags(flags)] == [
        "job.dump_folder",
        "job.config_file",
        "fault_tolerance.no_enable",
    ]


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("training.batch_size", "is now training.local_batch_size"),
        ("training.seed", "is now debug.seed"),
        ("experimental.context_parallel_degree", "is now parallelism.context_parallel_degree"),
        ("float8.filter_fqns", "is now quantize.linear.float8.filter_fqns"),
        ("model.norm_type", "is not a setting of torchtitan 0.2.2"),
        ("training.stpes", "is not a setting of torchtitan 0.2.2: did you mean training.steps?"),
    ],
)
def test_unknown_config_field_message_suggests_renamed_or_similar_field(name: str, message: str) -> None:
    assert field_errors.unknown_field_message(name, ALL_FIELDS) == f"{name} {message}"


def test_all_config_file_errors_are_reported_at_once_with_line_numbers(tmp_path: Path) -> None:
    path = tmp_path / "old.toml"
    path.write_text("[training]\nbatch_size = 1\nsteps = 'x'\n[checkpoint]\nenable_checkpoint = true\n[mx]\nx = 1\n")
    with pytest.raises(UsageError) as caught:
        titan_config.parse_job_config(path, [])
    assert str(caught.value) == (
        f"{path}, line 2: training.batch_size is now training.local_batch_size\n"
        f"{path}, line 3: training.steps must be an integer, not 'x'\n"
        f"{path}, line 5: checkpoint.enable_checkpoint is now checkpoint.enable\n"
        f"{path}, line 7: mx.x is not a setting of torchtitan 0.2.2"
    )


def test_renamed_torchtitan_flag_is_rejected_with_its_new_name() -> None:
    with pytest.raises(UsageError, match=r"flags: training.compile is now compile.enable$"):
        titan_config.parse_job_config(Path("/dev/null"), ["--training.compile"])
