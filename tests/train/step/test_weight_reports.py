"""The timing report must not delay the next step."""

from pathlib import Path
from unittest.mock import patch

import pytest

from launcher.run.directory import RunDir
from launcher.train.metrics import node_load, step_timer
from tests.support.real_groups import STEPS, Rank, run_groups

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def note_socket_scans(rank: Rank) -> list[bool]:
    """Return for each scan of the sockets whether it ran within a forward and backward pass."""
    model = rank.components.model
    forward_backward = model.forward_backward
    running, scans = [], []

    def observed_pass(*arguments):
        running.append(True)
        loss = forward_backward(*arguments)
        running.clear()
        return loss

    with (
        patch.object(model, "forward_backward", observed_pass),
        patch.object(node_load, "open_sockets", lambda: scans.append(bool(running)) or {}),
        patch.object(step_timer, "REPORT_INTERVAL_SECONDS", 0.0),
    ):
        rank.train()
    rank.components.recorder.flush()
    return scans


def test_sockets_are_scanned_during_the_backward_pass_except_at_the_shutdown(tmp_path: Path) -> None:
    (ranks,) = run_groups(tmp_path, note_socket_scans, groups=1)
    assert ranks == [[True] * (STEPS - 1) + [False]] * 2
    assert RunDir(tmp_path).events(0).read_text().count('"delayed"') == 2 * STEPS
