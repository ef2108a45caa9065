"""Tests of the wrapper process that ties a command's lifetime to its parent."""

from __future__ import annotations

import os
import signal
import subprocess
import time
from pathlib import Path

import pytest

from launcher.common import parent


@pytest.mark.parametrize("is_sent_to_all", [False, True])
def test_has_pending_signal_is_true_for_wrapper_process_only_after_its_process_group_is_signaled(
    tmp_path: Path, is_sent_to_all: bool
) -> None:
    """Slurm sends some signals to every process of a job, whereas a shell signals only the launcher."""
    script = 'trap "echo heard" TERM; echo ready; sleep 1 & wait; wait; exit 3'
    command = subprocess.Popen(
        parent.die_with_parent_argv(["bash", "-c", script], parent.SAME_SESSION_FLAG),
        stdout=subprocess.PIPE,
        start_new_session=True,
        text=True,
    )
    assert command.stdout
    assert command.stdout.readline() == "ready\n"
    if is_sent_to_all:
        os.killpg(command.pid, signal.SIGTERM)
    else:
        time.sleep(0.2)
    assert parent.has_pending_signal(command.pid, signal.SIGTERM) is is_sent_to_all
    assert command.communicate(timeout=20)[0] == ("heard\n" if is_sent_to_all else "")
    assert command.returncode == 3
