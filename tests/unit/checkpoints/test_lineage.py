"""A checkpoint's lineage shows whether the run's latest checkpoint descends from it."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.checkpoints import lineage


def test_only_a_checkpoint_of_another_quorum_is_superseded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launcher.checkpoints.on_disk.checkpoint_problem", lambda folder: None)
    lineages = {10: ((0, 1),), 20: ((0, 1), (12, 2)), 25: (), 30: ((0, 1), (10, 3)), 40: ((0, 1), (10, 3), (30, 5))}
    for step, quorums in lineages.items():
        (tmp_path / f"step-{step}").mkdir()
        lineage.write_lineage(tmp_path / f"step-{step}", quorums)
    found = {step: lineage.find_superseding_checkpoint(tmp_path / f"step-{step}") for step in lineages}
    assert found == {10: None, 20: tmp_path / "step-40", 25: None, 30: None, 40: None}


@pytest.mark.parametrize("text", ["", "{", "7", "[[1]]", '[["a", 2]]'])
def test_unreadable_lineage_is_empty(tmp_path: Path, text: str) -> None:
    (tmp_path / lineage.LINEAGE_FILE).write_text(text)
    assert lineage.read_lineage(tmp_path) == ()
