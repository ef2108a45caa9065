"""Find unknown fields and values of the wrong type in a config file.

torchtitan reports only one error at a time, and accepts many values of the wrong type.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterator, Mapping
from dataclasses import Field, fields, is_dataclass
from typing import Any

#: For each declared field type: the accepted TOML value types, and their description in error messages.
ACCEPTED_TYPES: Mapping[str, tuple[tuple[type, ...], str]] = {
    "int": ((int,), "an integer"),
    "float": ((int, float), "a number"),
    "str": ((str,), "a string"),
    "bool": ((bool,), "true or false"),
}

#: Fields that torchtitan renamed. A field that only moved to another section is found without this table.
RENAMED: Mapping[str, str] = {
    "checkpoint.enable_checkpoint": "checkpoint.enable",
    "checkpoint.initial_load_model_weights_only": "checkpoint.initial_load_model_only",
    "checkpoint.last_save_in_safetensors_format": "checkpoint.last_save_in_hf",
    "checkpoint.last_save_model_weights_only": "checkpoint.last_save_model_only",
    "checkpoint.model_weights_only": "checkpoint.last_save_model_only",
    "experimental.custom_model_path": "experimental.custom_import",
    "job.print_args": "job.print_config",
    "job.save_config_folder": "job.save_config_file",
    "lr_scheduler.lr_min": "lr_scheduler.min_lr_factor, which is a fraction of optimizer.lr: 0.1 means a tenth of it",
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
#: Minimum similarity for treating one name as a typo of another.
TYPO_SIMILARITY_CUTOFF = 0.85


class ConfigFieldsError(ValueError):
    """A config file has invalid fields. The message has one line per field."""

    def __init__(self, problems: Mapping[str, str]) -> None:
        """Store ``problems``, which maps each invalid field or section to its error."""
        super().__init__("\n".join(problems.values()))
        self.problems = problems


def field_names(section: type[Any], prefix: str = "") -> Iterator[str]:
    """Yield the dotted name of every field in a config class, such as ``training.steps``."""
    for field in fields(section):
        if _is_section(field):
            yield from field_names(field.type, f"{prefix}{field.name}.")  # type: ignore[arg-type]
        else:
            yield f"{prefix}{field.name}"


def check_fields(config: type[Any], values: Mapping[str, Any]) -> None:
    problems = dict(_misspelled_sections(config, values))
    for name, value, field in _iter_values(config, {key: part for key, part in values.items() if key not in problems}):
        if problem := _field_problem(config, name, value, field):
            problems[name] = problem
    if problems:
        raise ConfigFieldsError(problems)


def _misspelled_sections(config: type[Any], values: Mapping[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield each misspelled section with a message, so that its fields are not reported one by one."""
    known = [field.name for field in fields(config)]
    for name in values.keys() - set(known):
        if matches := difflib.get_close_matches(name, known, n=1, cutoff=TYPO_SIMILARITY_CUTOFF):
            yield name, f"[{name}] is not a section of torchtitan 0.2.2: did you mean [{matches[0]}]?"


def _iter_values(
    section: Any, values: Mapping[str, Any], prefix: str = ""
) -> Iterator[tuple[str, Any, Field[Any] | None]]:
    """Yield each entry's dotted name, value and dataclass field (None if unknown)."""
    known = {field.name: field for field in fields(section)} if section else {}
    for key, value in values.items():
        field = known.get(key)
        if isinstance(value, Mapping) and (field is None or _is_section(field)):
            yield from _iter_values(field and field.type, value, f"{prefix}{key}.")
        else:
            yield f"{prefix}{key}", value, field


def _field_problem(config: type[Any], name: str, value: Any, field: Field[Any] | None) -> str | None:
    if field is None:
        return unknown_field_message(name, list(field_names(config)))
    if _is_section(field):
        return f"{name} must be a table, such as [{name}] with values below it"

    declared = field.type.__name__ if isinstance(field.type, type) else str(field.type)
    types, expected = ACCEPTED_TYPES.get(declared.removesuffix(" | None"), ((type(value),), ""))
    is_valid = type(value) in types or value == field.default
    return None if is_valid else f"{name} must be {expected}, not {value!r}"


def _is_section(field: Field[Any]) -> bool:
    return isinstance(field.type, type) and is_dataclass(field.type)


def unknown_field_message(name: str, known: Collection[str]) -> str:
    section, _, key = name.partition(".")
    sections = {each.partition(".")[0] for each in known}
    similar_sections = difflib.get_close_matches(section, sections, cutoff=TYPO_SIMILARITY_CUTOFF)
    is_section_misspelled = any(f"{similar}.{key}" in known for similar in similar_sections)
    new_name = RENAMED.get(name) or _find_in_other_section(name, known)
    if new_name and not is_section_misspelled:
        return f"{name} is now {new_name}"
    matches = difflib.get_close_matches(name, known, n=1, cutoff=TYPO_SIMILARITY_CUTOFF)
    return f"{name} is not a setting of torchtitan 0.2.2" + (f": did you mean {matches[0]}?" if matches else "")


def _find_in_other_section(name: str, known: Collection[str]) -> str:
    for suffix in (name, name.partition(".")[2]):
        matches = [candidate for candidate in known if candidate.endswith(f".{suffix}")]
        if len(matches) == 1:
            return matches[0]
    return ""
