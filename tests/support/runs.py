"""A run of two replica groups that has just been created."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.run.directory import Outputs, RunDir
from launcher.run.manifest import Manifest

MANIFEST = Manifest(
    run="tft-50", array_job_id=50, group_size=2, ranks_per_group=1, config="c.toml",
    lighthouse="http://127.0.0.1:1",
)  # fmt: skip


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    """A run directory that contains only its manifest."""
    run = Outputs(tmp_path).run_for_array(50)
    run.create(MANIFEST)
    return run
