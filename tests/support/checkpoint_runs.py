"""Runs with checkpoints on disk."""

from __future__ import annotations

from pathlib import Path

from launcher.run.directory import Outputs, RunDir
from launcher.run.manifest import Manifest
from tests.support.data_files import write_checkpoint


def run_with_checkpoints(folder: Path, manifest: Manifest, config: Path | None = None) -> RunDir:
    """Create a run with complete checkpoints of steps 20 and 100, and an interrupted save of step 200."""
    run = Outputs(folder).run_for_array(50)
    run.create(manifest, config.read_text() if config else "")
    for name in ("step-100", "step-20", "step-200.part"):
        write_checkpoint(run.path / "checkpoint" / name)
    return run
