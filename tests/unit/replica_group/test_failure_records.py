"""The stored format of failure records, which existing runs depend on."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path

from launcher.common.protocol.exit_causes import Cause, Next
from launcher.replica_group.restart_policy import FailureRecord, load_failures, save_failure


def test_failure_is_saved_and_loaded_with_released_keys(tmp_path: Path) -> None:
    failure = FailureRecord(
        t=1.0,
        host="w0",
        cause=Cause.CRASH,
        step=7,
        highest_trained_step=9,
        error_signature="KeyError",
        checkpoint_nodes=2,
        other_suspects=("w1",),
        next=Next.HERE,
    )
    save_failure(tmp_path, 1, failure)
    assert (tmp_path / "failed-1").read_text() == (
        '{"t": 1.0, "host": "w0", "cause": "CRASH", "step": 7, "newest": 9, "mistake": "KeyError", '
        '"nodes_before": 2, "other_suspects": ["w1"], "next": "HERE"}\n'
    )
    assert load_failures(tmp_path) == [failure]

    released = (tmp_path / "failed-1").read_text().replace('"other_suspects": ["w1"], ', "")
    (tmp_path / "failed-1").write_text(released)
    assert load_failures(tmp_path) == [replace(failure, other_suspects=())]
