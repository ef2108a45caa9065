"""Detect a secret that a copy of a run lacks, so that nothing ever trains with its placeholder."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.common.logs import plain_logger
from launcher.common.secret_values import has_placeholder, reveal
from launcher.config import flag_lists, titan_config
from launcher.run.run_secrets import secrets_of_config


def find_missing_secrets(config: Path, flags: Sequence[str]) -> list[str]:
    """Return the fields whose effective value is a secret that this user cannot restore."""
    values = flag_lists.flatten_fields(titan_config.load_toml(config))
    values |= flag_lists.flags_by_field(reveal(flags, secrets_of_config(config)))
    return [name for name, value in values.items() if has_placeholder(value)]


def require_secrets(config: Path, flags: Sequence[str]) -> None:
    """Reject a new run that inherits a placeholder."""
    if missing := find_missing_secrets(config, flags):
        options = " ".join(f"--{name}=VALUE" for name in missing)
        raise UsageError(
            f"the earlier run's files omit the secret in {', '.join(missing)}, which only the settings.json in its "
            f"owner's run directory contains: add `{options}`"
        )


def check_export_secrets(config: Path, flags: Sequence[str]) -> None:
    """Reject an export whose model depends on a missing secret. A credential for the data or the Hub is not needed."""
    missing = find_missing_secrets(config, flags)
    if of_model := [name for name in missing if name.startswith("model.")]:
        raise UsageError(
            f"the run's files omit the secret in {', '.join(of_model)}, which may change the model: have the run's "
            f"owner export it, or replace the placeholder in {config} and in the run.json next to it"
        )
    if missing:
        plain_logger.warning(f"the export runs without the secret in {', '.join(missing)}, which the run's files omit")
