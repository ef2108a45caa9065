"""Tests of `lighthouse down` while a run uses the lighthouse."""

from __future__ import annotations

from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from launcher.cli import main as cli
from launcher.lighthouse import Address, LighthouseDir
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.slurm_queue import set_task_states


@pytest.mark.parametrize(
    ("state", "answer", "warns", "stops"),
    [
        ("RUNNING", None, True, True),  # A script has no terminal.
        ("RUNNING", "\n", True, False),
        ("PENDING", "y\n", True, True),
        ("COMPLETING", "\n", False, True),
        ("FAILED", "\n", False, True),
    ],
)
def test_lighthouse_down_names_an_active_run_and_prompts_only_in_a_terminal(
    run: RunDir,
    tmp_path: Path,
    fake_run: FakeRun,
    monkeypatch: pytest.MonkeyPatch,
    state: str,
    answer: str | None,
    warns: bool,
    stops: bool,
) -> None:
    set_task_states(fake_run, state)
    fake_run.on("scontrol", out="ClusterName = test\n")
    folder = LighthouseDir(Outputs(tmp_path).lighthouses / "mine")
    folder.publish(Address(url="http://127.0.0.1:1", host="login", pid=0, identity="", user="me"))
    folder.claim(run.array_job_id, "hsdp", Slurm(fake_run))
    monkeypatch.setattr("launcher.cli.core_commands.Slurm", lambda: Slurm(fake_run))
    monkeypatch.setattr("os.isatty", lambda fd: answer is not None)
    monkeypatch.setattr("launcher.lighthouse.process.stop_lighthouse", stop := Mock())

    result = CliRunner().invoke(cli.app, ["lighthouse", "down", "--name=mine", f"--outputs={tmp_path}"], input=answer)

    assert ("tft-50 still uses this lighthouse" in result.output) == warns
    assert (stop.called, result.exit_code) == (stops, 0 if stops else 1)
