"""What is wrong with the names and the values in a config file.

torchtitan names one mistake at a time, and takes many values that are of another type.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import Field, fields, is_dataclass
from typing import Any

#: Types of fields, which values they can have in a config file, and what a person calls these.
ACCEPTED_TYPES: Mapping[str, tuple[tuple[type, ...], str]] = {
    "int": ((int,), "a whole number"),
    "float": ((int, float), "a number"),
    "str": ((str,), "a text"),
    "bool": ((bool,), "true or false"),
}

#: Names that torchtitan has changed. Where only the section is another one, that is found without this table.
RENAMED: Mapping[str, str] = {
    "checkpoint.enable_checkpoint": "checkpoint.enable",
    "checkpoint.initial_load_model_weights_only": "checkpoint.initial_load_model_only",
    "checkpoint.last_save_in_safetensors_format": "checkpoint.last_save_in_hf",
    "checkpoint.last_save_model_weights_only": "checkpoint.last_save_model_only",
    "checkpoint.model_weights_only": "checkpoint.last_save_model_only",
    "experimental.custom_model_path": "experimental.custom_import",
    "job.print_args": "job.print_config",
    "job.save_config_folder": "job.save_config_file",
    "lr_scheduler.lr_min": "lr_scheduler.min_lr_factor, which is a part of optimizer.lr: 0.1 is a tenth of it",
    "memory_estimation.enabled": "memory_estimation.enable",
    "metrics.enable_color_printing": "metrics.disable_color_printing, its opposite",
    "metrics.rank_0_only": "metrics.save_for_all_ranks, its opposite",
    "optimizer.fused": "optimizer.implementation",
    "profiling.profile_every_x_iter": "profiling.profile_freq",
    "profiling.run_profiler": "profiling.enable_profiling",
    "training.batch_size": "training.local_batch_size",
    "training.compile": "compile.enable",
    "training.data_parallel_degree": "parallelism.data_parallel_shard_degree",
    "training.debug_moe_force_load_balance": "debug.moe_force_load_balance",
    "training.enable_loss_parallel": "parallelism.disable_loss_parallel, its opposite",
    "validation.enabled": "validation.enable",
}
#: How much two names must be alike for one to be a mistake in typing the other.
TYPO_SIMILARITY_CUTOFF = 0.85


class ConfigFieldsError(ValueError):
    """What is wrong with a config file, one line for each field."""

    def __init__(self, problems: Mapping[str, str]) -> None:
        """``problems``: the field or the section, and what is wrong with it."""
        super().__init__("\n".join(problems.values()))
        self.problems = problems


def field_names(section: type[Any], before: str = "") -> Iterator[str]:
    """All fields of a configuration, such as ``training.steps``."""
    for each in fields(section):
        if _is_section(each):
            yield from field_names(each.type, f"{before}{each.name}.")  # type: ignore[arg-type]
        else:
            yield f"{before}{each.name}"


def check_fields(config: type[Any], values: Mapping[str, Any]) -> None:
    """Check what a config file says against the configuration, with all fields that there are. Raises MistakesError if
    something is wrong."""
    problems = dict(_misspelled_sections(config, values))
    for name, value, field in _iter_values(config, {key: part for key, part in values.items() if key not in problems}):
        if problem := _field_problem(config, name, value, field):
            problems[name] = problem
    if problems:
        raise ConfigFieldsError(problems)


def _misspelled_sections(config: type[Any], values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Sections whose name has a mistake. Otherwise, each of their fields would be told."""
    known = [each.name for each in fields(config)]
    for name in values.keys() - set(known):
        if near := difflib.get_close_matches(name, known, n=1, cutoff=TYPO_SIMILARITY_CUTOFF):
            yield name, f"[{name}] is no section of torchtitan 0.2.2: did you mean [{near[0]}]?"


def _iter_values(
    section: Any, values: Mapping[str, Any], before: str = ""
) -> Iterator[tuple[str, Any, Field[Any] | None]]:
    """Each value of a config file with its name, and its field. None: there is no such field."""
    known = {each.name: each for each in fields(section)} if section else {}
    for key, value in values.items():
        each = known.get(key)
        if isinstance(value, Mapping) and (each is None or _is_section(each)):
            yield from _iter_values(each and each.type, value, f"{before}{key}.")
        else:
            yield f"{before}{key}", value, each


def _field_problem(config: type[Any], name: str, value: Any, field: Field[Any] | None) -> str:
    """What is wrong with a value; empty if it is right."""
    if field is None:
        return unknown_field_message(name, [*field_names(config)])
    if _is_section(field):
        return f"{name} must be a table, such as [{name}] with values below it"

    declared = field.type.__name__ if isinstance(field.type, type) else str(field.type)
    types, words = ACCEPTED_TYPES.get(declared.removesuffix(" | None"), ((type(value),), ""))
    is_right = type(value) in types or value == field.default
    return "" if is_right else f"{name} must be {words}, and not {value!r}"


def _is_section(field: Field[Any]) -> bool:
    return isinstance(field.type, type) and is_dataclass(field.type)


def unknown_field_message(name: str, known: Collection[str]) -> str:
    """What a person is told of a field that torchtitan 0.2.2 does not have."""
    if now := RENAMED.get(name) or _find_in_other_section(name, known):
        return f"{name} is now {now}"
    near = difflib.get_close_matches(name, known, n=1, cutoff=TYPO_SIMILARITY_CUTOFF)
    return f"{name} is not a setting of torchtitan 0.2.2" + (f": did you mean {near[0]}?" if near else "")


def _find_in_other_section(name: str, known: Collection[str]) -> str:
    for end in (name, name.partition(".")[2]):
        matches = [each for each in known if each.endswith(f".{end}")]
        if len(matches) == 1:
            return matches[0]
    return ""
