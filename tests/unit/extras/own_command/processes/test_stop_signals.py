"""The hooks record the signals that announce a planned stop, without changing how the script handles them."""

from __future__ import annotations

import json
import signal
import subprocess
import sys
import time
from pathlib import Path

import pytest

from launcher.extras.hooks.hook_config import HOOKS_VARIABLE
from launcher.extras.own_command.processes.argv_and_env import HOOKS_SITE_DIR
from launcher.extras.own_command.processes.stop_signals import latest_stop_signal

HANDLER_SCRIPT = "import signal, sys; signal.signal({0:d}, lambda *_: sys.exit(99)); signal.raise_signal({0:d})"


def run_script(folder: Path, script: str, **env: str) -> int:
    env |= {"PYTHONPATH": str(HOOKS_SITE_DIR), HOOKS_VARIABLE: json.dumps({"TFT_RANKS": str(folder)})}
    return subprocess.run([sys.executable, "-c", script], env=env, timeout=60, check=False).returncode


@pytest.mark.parametrize("number", [signal.SIGUSR1, signal.SIGUSR2, signal.SIGTERM])
def test_stop_signal_handled_by_user_script_that_does_not_import_torch_is_recorded(
    tmp_path: Path, number: signal.Signals
) -> None:
    before = time.time()
    assert run_script(tmp_path, HANDLER_SCRIPT.format(number)) == 99
    stop_signal = latest_stop_signal(tmp_path)
    assert stop_signal
    assert stop_signal.number is number
    assert before <= stop_signal.t <= time.time()


def test_stop_signal_hook_leaves_signal_api_unchanged_and_records_no_unhandled_signal(tmp_path: Path) -> None:
    script = """
import signal, sys
assert signal.signal(signal.SIGUSR1, print) is signal.SIG_DFL
assert signal.getsignal(signal.SIGUSR1) is print
assert signal.signal(signal.SIGUSR1, signal.SIG_IGN) is print
assert "launcher" not in sys.modules
signal.raise_signal(signal.SIGUSR1)
signal.raise_signal(signal.SIGUSR2)
"""
    assert run_script(tmp_path, script) == -signal.SIGUSR2
    assert latest_stop_signal(tmp_path) is None


def test_user_signal_handler_runs_even_if_stop_signal_cannot_be_recorded(tmp_path: Path) -> None:
    assert run_script(tmp_path / "missing", HANDLER_SCRIPT.format(signal.SIGUSR1)) == 99


@pytest.mark.parametrize(("number", "is_stop_signal"), [(signal.SIGTERM, False), (signal.SIGUSR1, True)])
def test_sigusr1_but_not_sigterm_handled_in_child_process_counts_as_stop_signal(
    tmp_path: Path, number: int, is_stop_signal: bool
) -> None:
    """torchrun sends SIGTERM to the surviving ranks after a failure."""
    script = (
        f"import subprocess, sys; sys.exit(subprocess.call([sys.executable, '-c', {HANDLER_SCRIPT.format(number)!r}]))"
    )
    assert run_script(tmp_path, script) == 99
    assert bool(latest_stop_signal(tmp_path)) is is_stop_signal


def test_sigterm_counts_as_stop_signal_only_if_every_srun_task_handled_it(tmp_path: Path) -> None:
    """`srun --kill-on-bad-exit` sends SIGTERM to the surviving tasks after a failure."""
    for task, is_stop_signal in (("0", False), ("1", True)):
        run_script(tmp_path, HANDLER_SCRIPT.format(signal.SIGTERM), SLURM_PROCID=task, SLURM_STEP_NUM_TASKS="2")
        assert bool(latest_stop_signal(tmp_path)) is is_stop_signal
