"""Keep a run's secrets in its private record, ``settings.json``.

``run.json`` and ``config.toml`` have placeholders instead, so checkpoints, uploads and reports contain no secret. Only
code that uses a value restores it. Up to format 3, these two files contain the secrets themselves, so they are also
filtered whenever they are copied or shown.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from launcher.common import text_files
from launcher.common.files import exists_in_listing, read_json
from launcher.common.secret_values import SecretHider, has_secret_name, reveal
from launcher.run.directory import RunDir
from launcher.run.manifest import Manifest

#: The manifest's shell commands. Each is secret as a whole, because no rule recognizes a webhook's URL.
COMMAND_FIELDS = ("on_alert", "after_checkpoint")
ARGUMENT_FIELDS = ("extra_args", "script_args")
#: The fields that are only shown, and never restored.
SHOWN_FIELDS = ("plan_notes", "plan_lines", "resolved_config")


def read_secrets(run: RunDir) -> dict[str, str]:
    """Return the run's secrets by name. Another user's run, a checkpoint and a download have none."""
    if not (exists_in_listing(run.record) and os.access(run.record, os.R_OK)):
        return {}
    return dict((read_json(run.record) or {}).get("secrets", {}))


def secrets_of_config(config: Path | str) -> dict[str, str]:
    """Return the secrets to which a config file refers if it is a run's copy."""
    run = RunDir(Path(config).parent)
    return read_secrets(run) if run.config.name == Path(config).name and exists_in_listing(run.manifest_path) else {}


def with_secrets(manifest: Manifest, run: RunDir) -> Manifest:
    """Restore the secrets in the manifest of ``run``, as far as this user can read them."""
    values = {name: getattr(manifest, name) for name in (*COMMAND_FIELDS, *ARGUMENT_FIELDS, "settings")}
    return replace(manifest, **reveal(values, read_secrets(run)))


def hidden_fields(manifest: Mapping[str, Any], hider: SecretHider) -> dict[str, Any]:
    """Return the fields from which a run is started, without their secrets."""
    fields: dict[str, Any] = {name: hider.replace(name, manifest[name]) for name in COMMAND_FIELDS if name in manifest}
    fields |= {name: hider.words(manifest[name]) for name in ARGUMENT_FIELDS if name in manifest}
    if "settings" in manifest:
        fields["settings"] = hider.value("", manifest["settings"])
    return fields


def shown_fields(manifest: Mapping[str, Any], hider: SecretHider) -> dict[str, Any]:
    return {name: hider.shown(manifest[name]) for name in SHOWN_FIELDS if name in manifest}


def for_display(manifest: Manifest) -> Manifest:
    """Remove everything whose name suggests a secret."""
    hider = SecretHider(rule=has_secret_name)
    values = {name: getattr(manifest, name) for name in (*COMMAND_FIELDS, *ARGUMENT_FIELDS, *SHOWN_FIELDS, "settings")}
    return replace(manifest, **hidden_fields(values, hider), **shown_fields(values, hider))


def shown_notes(manifest: Manifest) -> tuple[str, ...]:
    notes = [note.replace("start: warning: ", "warning: ", 1) for note in manifest.plan_notes]
    return tuple(SecretHider().shown(notes))


def shareable_copy(path: Path) -> bytes:
    """Return the content of a ``run.json`` or ``config.toml`` for a checkpoint or an upload."""
    content = path.read_bytes()
    hider = SecretHider()
    try:
        if path.suffix == ".toml":
            text = text_files.read(path)
            hidden = hider.toml(text)
            return content if hidden == text else hidden.encode()
        stored = dict(json.loads(content))
        fields = stored | hidden_fields(stored, hider) | shown_fields(stored, hider)
    except (ValueError, TypeError):  # A corrupt file cannot be used, but may still contain secrets.
        return b""
    return content if fields == stored else (json.dumps(fields, indent=2) + "\n").encode()
