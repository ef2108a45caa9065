"""Decide which of a run's torchtitan flags its resume keeps."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from operator import attrgetter
from pathlib import Path
from typing import Any

from launcher.common.secret_values import SecretHider
from launcher.common.system import Echo
from launcher.config import flag_lists, titan_config
from launcher.config.extra_fields import RESUME_FIELDS, with_datasets_as_strings
from launcher.config.flag_lists import LENGTH_FIELDS, STEPS_FIELD, TOKENS_FIELD
from launcher.config.ignored_fields import SEMI_SYNC_FIELDS, fields_set_by
from launcher.config.settings import Settings
from launcher.preflight import defaults
from launcher.preflight.saved_run import SavedRun
from launcher.run.run_secrets import read_secrets

#: The fields that select the checkpoint to start from.
LOAD_FIELDS = ("checkpoint.initial_load_path", "checkpoint.initial_load_model_only")


def select_inherited_flags(run: SavedRun, old_config: Path | None, settings: Settings, echo: Echo) -> list[str]:
    """Return the old run's flags that the new run should keep.

    Derived defaults are dropped, so that they are recomputed. So is a flag whose field was edited in the config file.
    """
    manifest = run.manifest
    dropped = {*RESUME_FIELDS, *LOAD_FIELDS}
    if settings.method not in ("", manifest.method):  # `checks.check_training` adds the new method's flags.
        dropped |= {"fault_tolerance.semi_sync_method", *SEMI_SYNC_FIELDS}
    flags = flag_lists.effective_flags(manifest.extra_args, without=dropped)
    if not manifest.tokens_per_step:
        return flags

    base = titan_config.parse_job_config(old_config or settings.config, flags)
    for name, default in defaults.derived_defaults(base, manifest.method):
        was_derived = attrgetter(name)(base) == default and name not in run.file_values
        if was_derived:
            dropped.add(name)

    is_config_given = "config" in settings.model_fields_set
    file = titan_config.load_toml(settings.config if is_config_given or old_config is None else old_config)
    in_file = flag_lists.flatten_fields(with_datasets_as_strings(file))
    dropped |= _edited_fields(run, in_file)
    if is_config_given:
        overridden = (run.flags.keys() & in_file.keys()) - dropped - flag_lists.flags_by_field(settings.flags).keys()
        if base.training.tokens:  # The steps are derived again.
            overridden.discard(STEPS_FIELD)
        for name in sorted(overridden):
            if (value := attrgetter(name)(base)) != in_file[name]:
                value, other = SecretHider([read_secrets(run.files)]).value(name, (value, in_file[name]))
                echo(
                    f"{name} stays {value!r}, from a flag of {run.name}, although {settings.config} has "
                    f"{other!r}: to change it, pass the flag again"
                )

    flags = flag_lists.effective_flags(flags, without=dropped)
    batch_size = "training.global_batch_size"
    if is_config_given or batch_size in (*dropped, *fields_set_by(flags)):
        return flags
    # Pin the batch size, because its default depends on the number of GPUs.
    return [f"--{batch_size}={manifest.tokens_per_step // base.training.seq_len}", *flags]


def _edited_fields(run: SavedRun, in_file: Mapping[str, Any]) -> set[str]:
    """Return the fields whose old flags give way to an edit of the config file."""
    edited = {name for name, value in in_file.items() if value != run.file_values.get(name)}
    edited |= {f"{name}_path" for name in edited if name.endswith(".dataset")}
    if edited.intersection(LENGTH_FIELDS):
        edited.update(LENGTH_FIELDS)
    batch_size = "training.global_batch_size"
    if batch_size not in in_file and run.value(batch_size) == str(run.file_values.get(batch_size)):
        edited.add(batch_size)  # An earlier resume pinned the value that the file had then.
    return edited


def split_around_presets(
    run: SavedRun, inherited: Sequence[str], presets: Sequence[str], user_flags: Sequence[str]
) -> tuple[list[str], list[str]]:
    """Return the old run's flags that rank below the ``presets``, and those that rank above them.

    ``presets`` are the flags of the profile, the run file and the environment. One with a new value overrides the old
    run's flag, but one that the old run has overridden stays overridden.
    """
    kept = flag_lists.flags_by_field(inherited)
    overridden = _overridden_flags(run, kept)
    repeated = []
    changed = []
    for name, flag in flag_lists.flags_by_field(presets).items():
        value = flag_lists.flag_value(flag)
        if value in map(flag_lists.flag_value, overridden.get(name, ())):
            repeated.append(name)
        elif name in kept and value != flag_lists.flag_value(kept[name]):
            changed.append(name)

    if flag_lists.flags_by_field(user_flags).keys() & LENGTH_FIELDS:
        repeated = [name for name in repeated if name not in LENGTH_FIELDS]
    elif run.value(TOKENS_FIELD):  # The budget has overridden the preset's steps.
        repeated = [TOKENS_FIELD if name == STEPS_FIELD else name for name in repeated]

    # The next resume must recognize the profile too, so a field's first flag stays. The later ones would accumulate.
    first_flags = [word for name, flags in overridden.items() if name not in changed for word in flags[0]]
    replaced = overridden.keys() & flag_lists.flags_by_field(user_flags).keys()
    below = [*first_flags, *flag_lists.effective_flags(inherited, without={*changed, *replaced})]
    return below, [word for name in repeated for word in kept[name]]


def _overridden_flags(run: SavedRun, kept: Mapping[str, Sequence[str]]) -> dict[str, list[list[str]]]:
    """Return, by field, the run's flags that had another value than the ``kept`` one."""
    defaults_of_kit = set(defaults.default_flags([], {}))
    overridden: dict[str, list[list[str]]] = {}
    for name, flag in flag_lists.split_flags(run.manifest.extra_args):
        is_users = name != flag_lists.CONFIG_MODULE_FIELD and flag[0] not in defaults_of_kit
        if is_users and name in kept and flag_lists.flag_value(flag) != flag_lists.flag_value(kept[name]):
            overridden.setdefault(name, []).append(flag)
    return overridden
