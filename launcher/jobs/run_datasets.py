"""Add the flags with which a run reads the token files that its user means."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any

from launcher.common.logs import ignore_errors
from launcher.common.system import Echo
from launcher.config import flag_lists, titan_config
from launcher.config.extra_fields import with_datasets_as_strings
from launcher.config.settings import Settings
from launcher.data import mix
from launcher.data.identity import Dataset, inspect_dataset
from launcher.data.tokens import data_path
from launcher.preflight.saved_run import SavedRun

SECTIONS = ("training", "validation")


def _file_values(settings: Settings) -> dict[str, Any]:
    file = titan_config.load_toml(settings.config) if settings.config.is_file() else {}
    return flag_lists.flatten_fields(with_datasets_as_strings(file))


def _flag_values(flags: Sequence[str]) -> dict[str, Any]:
    return {name: flag_lists.flag_value(flag) for name, flag in flag_lists.flags_by_field(flags).items()}


def _with_flags(settings: Settings, flags: Sequence[str]) -> Settings:
    return settings.model_copy(update={"flags": [*settings.flags, *flags]}) if flags else settings


# -- A dataset's name and its path -----------------------------------------------------------------


def with_named_datasets(settings: Settings) -> Settings:
    """Let a new run's flag for a dataset override the ``dataset_path`` of its config file."""
    flagged = _flag_values(settings.flags)
    sections = [name for name in SECTIONS if f"{name}.dataset" in flagged and f"{name}.dataset_path" not in flagged]
    if settings.kind.is_user_code or not sections:
        return settings
    in_file = _file_values(settings)
    resets = []
    for section in sections:
        name, path = flagged[f"{section}.dataset"], in_file.get(f"{section}.dataset_path")
        if path and name != in_file.get(f"{section}.dataset") and not _is_label(name, Path(str(path))):
            resets.append(f"--{section}.dataset_path=")
    return _with_flags(settings, resets)


def _is_label(name: str, path: Path) -> bool:
    """Return True if ``name`` describes the token files at ``path``, instead of selecting other ones."""
    named = Path(data_path(name, None))
    return path.resolve().is_relative_to(named.resolve()) or (name == path.name and not named.exists())


def path_resets_for_resume(new_flags: Sequence[str], user_flags: Sequence[str], old: SavedRun) -> Iterator[str]:
    """Yield the flags that keep the old run's ``dataset_path`` from overriding a dataset that the resume selects."""
    flagged = _flag_values(new_flags)
    for field in (f"{section}.dataset" for section in SECTIONS):
        if field in flagged and f"{field}_path" not in flagged:
            is_different = flagged[field] != old.value(field)
            if is_different or field in _flag_values(user_flags):
                yield f"--{field}_path="


# -- Resuming from another directory ---------------------------------------------------------------


def with_original_datasets(settings: Settings, old: SavedRun, user_flags: Sequence[str], echo: Echo) -> Settings:
    """Point a resume to the old run's token files, if their relative paths do not lead to them from here."""
    requested = _flag_values(user_flags)
    if requested.get("training.allow_changed_data"):
        return settings
    values = _file_values(settings) | _flag_values(settings.flags)
    flags = []
    for section in SECTIONS:
        field, path_field = f"{section}.dataset", f"{section}.dataset_path"
        dataset, path = values.get(field), values.get(path_field) or None
        is_unchanged = (dataset, path) == (old.value(field), old.value(path_field) or None)
        if not (dataset and is_unchanged) or field in requested or path_field in requested:
            continue
        recorded = _recorded_datasets(old, section, dataset, path)
        found = {name: location for name, each in recorded.items() if (location := _find_elsewhere(each, old))}
        for name, location in found.items():
            echo(f"the {section} dataset {name} of {old.name} is read from {location}")
        if found and len(recorded) == 1 and "=" not in dataset:
            flags.append(f"--{path_field}={found.popitem()[1]}")
        elif found:
            flags.append(f"--{field}={_replace_names(dataset, found)}")
    return _with_flags(settings, flags)


def _recorded_datasets(run: SavedRun, section: str, dataset: str, path: str | None) -> dict[str, Dataset]:
    """Return what the run has recorded about each dataset of a section, by name."""
    with ignore_errors(ValueError):  # The preflight checks report an invalid value.
        if section == "training":
            return {
                part.name: Dataset(path=part.path, tokens=each["tokens"], fingerprint=each.get("fingerprint", ""))
                for part, each in zip(mix.parse_mix(dataset, path), run.manifest.datasets, strict=False)
            }
        if run.value("validation.enable"):
            fingerprints = run.manifest.recorded.get(mix.VALIDATION_SETS_KEY, {})
            parts = mix.parse_validation_sets(dataset, path)
            return {part.name: Dataset(path=part.path, fingerprint=fingerprints.get(part.path, "")) for part in parts}
    return {}


def _find_elsewhere(recorded: Dataset, run: SavedRun) -> Path | None:
    """Find the dataset in the run's working directory, or else above the run, as in a clone that was moved."""
    roots = [Path(run.manifest.working_directory).absolute(), *run.files.path.resolve().parents]
    here = Path(recorded.path).resolve()
    locations = [root / recorded.path for root in dict.fromkeys(roots)]
    others = [path for path in locations if path.resolve() != here and _has_contents(path, recorded)]
    return others[0] if others and not _has_contents(here, recorded) else None


def _has_contents(path: Path, recorded: Dataset) -> bool:
    with ignore_errors(ValueError, OSError):
        return not inspect_dataset(str(path))[0].differs_from(recorded)
    return False


def _replace_names(datasets: str, locations: Mapping[str, Path]) -> str:
    """Replace names in a mix or a list, such as ``a=1,b=2`` or ``a,b``."""
    return re.sub(r"[^,=]+", lambda word: str(locations.get(word[0].strip(), word[0])), datasets)
