"""List what differs between runs: their settings, and everything else that their signatures contain."""

from __future__ import annotations

import itertools
import re
from collections.abc import Mapping, Sequence

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.errors import KitError
from launcher.common.files import read_json
from launcher.common.logs import ignore_errors
from launcher.common.protocol.signature import GROWN_KEY, SIGNATURE_FILE, Signature
from launcher.common.system import format_command
from launcher.config.flag_lists import flatten_fields
from launcher.config.stored_settings import replayed_settings
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import RunDir
from launcher.run.run_secrets import for_display
from launcher.tracking.state.run_state import RunState

#: The fields with which a resume or a replay refers to its run. The row "Resumed from" summarizes them.
HIDDEN_FIELDS = {"training.resumed_run", "training.data_position"}
#: Matches the name of a config section's hash in a signature.
SECTION_PATTERN = re.compile(r"the \[(\w+)\] settings")
UNKNOWN = "unknown"

Rows = dict[str, list[str]]


def find_differences(runs: Sequence[RunDir], states: Sequence[RunState]) -> Rows:
    """Return each run's value of everything that differs, by name."""
    saved_runs = [SavedRun(run, for_display(state.manifest)) for run, state in zip(runs, states, strict=True)]
    fields = {field for saved in saved_runs for field in (*saved.file_values, *saved.flags)}
    # A default can differ too, as between versions. A field that only some runs know is no difference.
    fields |= set.intersection(*(set(flatten_fields(saved.manifest.resolved_config)) for saved in saved_runs))
    columns = [_read_settings(saved, state, sorted(fields)) for saved, state in zip(saved_runs, states, strict=True)]
    rows = _differing_rows(columns)
    rows |= _signature_rows([_read_signature(run) for run in runs], rows)
    return {name: values for name, values in rows.items() if name not in HIDDEN_FIELDS}


def _differing_rows(columns: Sequence[Mapping[str, object]]) -> Rows:
    rows = {name: [str(column.get(name, "")) for column in columns] for name in itertools.chain(*columns)}
    return {name: values for name, values in rows.items() if len(set(values)) > 1}


def _read_settings(saved: SavedRun, state: RunState, fields: Sequence[str]) -> dict[str, object]:
    manifest = saved.manifest
    resolved = flatten_fields(manifest.resolved_config)  # It also has the defaults, but older runs lack it.
    sizes = dict.fromkeys([manifest.group_size, state.size])  # They differ after `launcher scale`.
    ranks = [size * manifest.ranks_per_group for size in sizes]
    return {
        "Replica groups": ", finally ".join(map(str, sizes)) if manifest.uses_torchft else "none",
        "Ranks": "" if manifest.kind.has_own_environment else ", finally ".join(map(str, ranks)),
        "Method": manifest.method,
        "Tokens per step": f"{manifest.tokens_per_step:,}" if manifest.tokens_per_step else "",
        "Resumed from": f"{manifest.resumed_run}, step {manifest.initial_step:,}" if manifest.resumed_run else "",
        "Command": format_command(manifest.script, manifest.script_args) if manifest.script else "",
        **{f"--{name.replace('_', '-')}": value for name, value in replayed_settings(manifest).items()},
        **{field: resolved.get(field, saved.value(field, "")) for field in fields},
        **{f"Version of {package}": version for package, version in manifest.versions.items()},
    }


def _read_signature(run: RunDir) -> Signature:
    """Return the run's signature or its copy in a checkpoint, or {} if neither can be read."""
    files = [run.signature]
    with ignore_errors(OSError):
        files += [path / SIGNATURE_FILE for _, path in list_checkpoints(run.checkpoints)[-1:]]
    for file in files:
        with ignore_errors(KitError, OSError):
            if signature := read_json(file):
                return {name: value for name, value in signature.items() if name != GROWN_KEY}
    return {}


def _signature_rows(signatures: Sequence[Signature], settings: Rows) -> Rows:
    """Compare the signatures, omitting the parts whose difference the rows of ``settings`` already show."""
    rows = {}
    for name in _differing_rows([signature for signature in signatures if signature]):
        section = SECTION_PATTERN.fullmatch(name)
        has_field_row = section is not None and any(field.startswith(f"{section[1]}.") for field in settings)
        if not (has_field_row or name in settings or f"Version of {name}" in settings):
            values = [str(signature.get(name, "")) if signature else UNKNOWN for signature in signatures]
            rows[name[0].upper() + name[1:] if " " in name else name] = values
    if any(signatures) and not all(signatures):
        rows["Hashes of the code and data"] = ["recorded" if signature else UNKNOWN for signature in signatures]
    return rows
