"""Detect a starting checkpoint that the new run cannot pin, and that could vanish before the run's first save."""

from __future__ import annotations

import os
import stat
from pathlib import Path

from launcher.checkpoints import on_disk, retention
from launcher.common.errors import LAUNCHER, KitError
from launcher.common.logs import ignore_errors
from launcher.preflight.branches import is_active
from launcher.preflight.saved_run import enclosing_run_dir
from launcher.run.directory import Outputs


def describe_deletion_risk(checkpoint: Path, outputs: Outputs) -> str:
    """Explain what could delete the checkpoint from which a run in ``outputs`` starts, or return ""."""
    if os.access(checkpoint, os.W_OK):
        return ""
    with ignore_errors(KitError, OSError):  # A run whose files cannot be read is no evidence of a risk.
        if deleter := _find_possible_deleter(checkpoint.resolve(), outputs):
            return (
                f"you cannot write to {checkpoint}, so {deleter} may delete it before this run has saved. "
                f"Start from a copy, or ask its owner to run `touch {checkpoint / on_disk.PIN_MARKER}`"
            )
    return ""


def _find_possible_deleter(checkpoint: Path, outputs: Outputs) -> str:
    run = enclosing_run_dir(checkpoint)
    if run is None or _is_read_only_for_all(checkpoint):
        return ""
    manifest = run.manifest()
    is_protected = retention.lasting_protection(on_disk.step_in_name(checkpoint), checkpoint, manifest.keep_every)
    if is_protected or manifest.keep_latest <= 0:
        return ""
    if not run.has_ended() and is_active(run, if_unknown=True):
        return run.name

    # A cleanup covers only an outputs directory, and finds the new run only in the same one.
    is_archived = run.path.parent.name != outputs.torchft.name
    is_visible = run.path.parent == outputs.torchft.resolve()
    if is_archived or is_visible or checkpoint in retention.find_survivors(run.checkpoints):
        return ""
    return f"its owner's `{LAUNCHER} clean`"


def _is_read_only_for_all(checkpoint: Path) -> bool:
    """Check the file mode only, because another machine may have a writable mount of a read-only file system."""
    return not checkpoint.stat().st_mode & (stat.S_IWUSR | stat.S_IWGRP | stat.S_IWOTH)
