"""No recipe field is silently ignored."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterator
from typing import Any

#: Fields that torchtitan's engine reads unchanged, by section.
ENGINE_FIELDS = {
    "": "model loss activation_remat dist_moe_runtime override",
    "optim": "optimizer lr_scheduler max_norm",
    "precision": "dtype param_dtype reduce_dtype",
    "training": "",
    "parallelism": "data_parallel_replicate_degree data_parallel_shard_degree fsdp_reshard_after_forward "
    "fsdp_unshard_in_current_stream "
    "fsdp_symm_mem_scope enable_sequence_parallel expert_parallel_degree context_parallel_load_balancer "
    "save_parallelism_folder pipeline_parallel_module_fqns_per_model_part "
    "pipeline_parallel_first_stage_less_layers pipeline_parallel_last_stage_less_layers "
    "pipeline_parallel_layers_per_stage pipeline_parallel_schedule pipeline_parallel_schedule_csv "
    "num_pp_microbatches pipeline_parallel_max_outstanding_sends pp_max_unsharded_active_stages "
    "pp_num_unshard_lookahead_factor",
    "comm": "save_traces_folder save_traces_file_prefix",
    "debug": "distinct_seed_mesh_axes spmd_typechecking detect_anomaly batch_invariant",
}

#: Fields that affect only the speed or the logging of torchtitan's own trainer.
TORCHTITAN_TRAINER_FIELDS = (
    "garbage_collector",
    "optim.enable_accelerator_graph",
    "training.disable_accelerator_graphs",
    "training.accelerator_graph_per_microbatch_group",
    "training.preprocess_microbatch_groups_lazily",
    "parallelism.fsdp_defer_gradient_reduction",
    "debug.enable_structured_logging",
)


def field_names(config_class: Any, sections: Any, prefix: str = "") -> Iterator[str]:
    """Yield the dotted name of every field of a config class, including the fields of its sections."""
    for field in dataclasses.fields(config_class):
        if field.name in sections:
            yield from field_names(type(field.default_factory()), (), f"{field.name}.")
        else:
            yield prefix + field.name


def test_every_torchtitan_config_field_has_exactly_one_support_category(titan: Any) -> None:
    """If this fails after a torchtitan upgrade, check whether the adapter supports the new field."""
    from torchtitan.trainer import Trainer

    from launcher.train.extras.recipes.fields import IGNORED_FIELDS, MIRRORED_FIELDS, UNSUPPORTED_FIELDS

    engine_fields = [
        f"{section}.{name}".lstrip(".") for section, text in ENGINE_FIELDS.items() for name in text.split()
    ]
    all_fields = field_names(Trainer.Config, ENGINE_FIELDS.keys())
    mirrored_fields = [name for name in MIRRORED_FIELDS if not name.startswith("model.")]  # The engine reads `model`.
    assert sorted(
        [*engine_fields, *mirrored_fields, *UNSUPPORTED_FIELDS, *IGNORED_FIELDS, *TORCHTITAN_TRAINER_FIELDS]
    ) == sorted(all_fields)
