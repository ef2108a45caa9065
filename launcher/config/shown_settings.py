"""Hide the secrets in what `launcher submit` prints about a run's settings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from launcher.common.secret_values import SecretHider
from launcher.config import flag_lists
from launcher.config.settings import Settings
from launcher.run.directory import RunDir
from launcher.run.run_secrets import COMMAND_FIELDS, secrets_of_config

#: The flags with which a resume or replay refers to the earlier run's directory, or to a checkpoint two levels below.
EARLIER_RUN_FIELDS = ("checkpoint.initial_load_path", "training.resumed_run", "training.replayed_run")


def secret_hider(settings: Settings) -> SecretHider:
    """Return a hider that knows the secrets in ``settings``, including those that were restored from an earlier run."""
    known = [secrets_of_config(config) for config in (settings.config, *_earlier_configs(settings))]
    found: dict[str, str] = {}
    hide_secrets(settings, SecretHider(known, table=found))
    return SecretHider([*known, found])


def _earlier_configs(settings: Settings) -> list[Path]:
    flags = flag_lists.flags_by_field(settings.flags)
    paths = [Path(str(flag_lists.flag_value(flags[name]))) for name in EARLIER_RUN_FIELDS if name in flags]
    return [RunDir(folder).config for path in paths for folder in (path, path.parent.parent)]


def hide_secrets(settings: Settings, hider: SecretHider) -> Settings:
    """Return a copy of the settings with placeholders, which is only fit for printing."""
    changed = {}
    for name, value in settings:
        hidden = _hide_setting(name, value, hider)
        if hidden != value:
            changed[name] = hidden
    return settings.model_copy(update=changed)


def _hide_setting(name: str, value: Any, hider: SecretHider) -> Any:
    if name in COMMAND_FIELDS:
        return hider.replace(name, value)
    if isinstance(value, list):
        return list(hider.words(value))
    return hider.value(name, value)
