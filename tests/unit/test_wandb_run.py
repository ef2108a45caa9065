"""The notice about offline logging applies only to the process that prints it."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from unittest.mock import Mock

import pytest

from launcher import wandb_run


@pytest.mark.parametrize(
    ("job_type", "error", "ending"),
    [
        ("controller", "returned error 401", "but `wandb.init` in a training script may fail"),
        ("controller", "timed out", "the monitor logs its own metrics to disk instead"),
        ("replica", "returned error 401", "check WANDB_API_KEY; logging to disk instead"),
    ],
)
def test_monitor_does_not_promise_offline_logging_for_a_script(
    job_type: str, error: str, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Mock(Error=RuntimeError, Settings=None, init=Mock(side_effect=[RuntimeError(error), Mock()]))
    monkeypatch.setitem(sys.modules, "wandb", client)
    monkeypatch.setattr(wandb_run, "is_installed", lambda: True)
    monkeypatch.setattr(os, "environ", {"WANDB_MODE": "online"})
    lines: list[str] = []
    wandb_run.WandbRun(lines.append, str(tmp_path), job_type=job_type).close()
    assert lines[0].endswith(ending)
