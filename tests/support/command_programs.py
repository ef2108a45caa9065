"""Stub programs for the commands that users submit."""

from __future__ import annotations

from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def programs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with stub programs and train.py, and make it the only entry of PATH."""
    for name in ("torchrun", "accelerate", "deepspeed", "srun", "sbatch", "uv", "env", "run.sh", "python3", "nsys"):
        program = tmp_path / name
        program.write_text("#!/bin/sh\n")
        program.chmod(0o755)
    (tmp_path / "train.py").touch()
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.chdir(tmp_path)
    return tmp_path
