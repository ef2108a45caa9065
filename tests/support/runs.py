"""The manifest of the `run` fixture, which has two replica groups."""

from __future__ import annotations

from launcher.run.manifest import Manifest

MANIFEST = Manifest(
    run="tft-50", array_job_id=50, group_size=2, ranks_per_group=1, config="c.toml",
    lighthouse="http://127.0.0.1:1",
)  # fmt: skip
