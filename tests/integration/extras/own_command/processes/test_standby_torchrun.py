"""A standby torchrun, which has already done its imports, takes over the next attempt."""

from __future__ import annotations

import json
import os
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.common.network import free_port
from launcher.extras.hooks.hook_config import HOOKS_VARIABLE
from launcher.extras.own_command.processes.argv_and_env import HOOKS_SITE_DIR
from launcher.extras.own_command.processes.standby_torchrun import StandbyTorchrun

pytestmark = pytest.mark.torch


def test_standby_torchrun_takes_new_environment_and_resume_flags_but_exits_if_command_changed(tmp_path: Path) -> None:
    # Both ranks share the log, and `print` would write each of its arguments separately.
    (tmp_path / "train.py").write_text(r"""import os, sys; sys.stdout.write(f"{sys.argv[1:]} {os.environ['TRY']}\n")""")
    argv = [f"{os.path.dirname(sys.executable)}/torchrun", "--nproc-per-node=2", f"{tmp_path}/train.py", "--lr=1"]
    spec = SimpleNamespace(flags=argv, folder=str(tmp_path), node=0, resume_flags=[])

    def env(number: int) -> dict[str, str]:
        names = ("TFT_RANKS", "TFT_SOCKETS")
        hook_env = dict.fromkeys(names, str(tmp_path)) | {
            "TFT_EVENTS": f"{tmp_path}/events.jsonl",
            "TFT_LOG": f"{tmp_path}/{number}.log",
            "TFT_REPLICA": "0",
            "TFT_ATTEMPT": str(number),
            "TFT_HOST": "vm",
            "TFT_JOB": "",
            "TFT_RUN_BEGAN": "1.0",
            "TFT_NODE": "0",
            "TFT_NODES": "1",
            "TFT_MASTER": f"localhost:{free_port()}",
        }
        return {
            **os.environ,
            "PYTHONPATH": str(HOOKS_SITE_DIR),
            HOOKS_VARIABLE: json.dumps(hook_env),
            "TRY": str(number),
        }

    standby = StandbyTorchrun(spec, env(1))  # type: ignore[arg-type]
    spec.resume_flags = ["--resume"]
    log = tmp_path / "2.log"
    process = standby.activate(spec, env(2), log)  # type: ignore[arg-type]
    assert process is not None
    assert process.wait(100) == 0, log.read_text()
    assert log.read_text().splitlines().count("['--lr=1', '--resume'] 2") == 2

    standby = StandbyTorchrun(spec, env(3))  # type: ignore[arg-type]
    spec.flags = [*argv, "--another"]
    assert standby.activate(spec, env(4), log) is None  # type: ignore[arg-type]
    assert standby._process.wait(100) == 0, "an unused standby should exit"
