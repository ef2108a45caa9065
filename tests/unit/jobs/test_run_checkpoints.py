"""Tests of `launcher/jobs/run_checkpoints.py`."""

from __future__ import annotations

from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.jobs.run_checkpoints import find_checkpoint, find_or_download_run
from launcher.run import Outputs, RunDir
from tests.support.checkpoint_runs import run_with_checkpoints
from tests.support.data_files import write_checkpoint
from tests.support.runs import MANIFEST


def test_the_address_of_a_checkpoint_names_its_run_and_its_step(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(
        "launcher.checkpoints.storage.download.download_run", lambda outputs, address, echo, step: (address, step)
    )
    for address, step in (
        ("s3://lake/tft-50/checkpoint/step-5", 5),
        ("s3://lake/tft-50/checkpoint", None),
        ("s3://lake/tft-50", None),
    ):
        assert find_or_download_run(Outputs(Path()), address, None, print) == ("s3://lake/tft-50", step)


def test_a_checkpoint_is_chosen_by_its_step(tmp_path: Path) -> None:
    run = run_with_checkpoints(tmp_path, MANIFEST)
    assert find_checkpoint(run, 20).name == "step-20"
    with pytest.raises(UsageError, match=r"available steps are 20, 100$"):
        find_checkpoint(run, 200)


@pytest.fixture
def damaged(run: RunDir) -> RunDir:
    """A run with two checkpoints, of which the newer one is damaged."""
    for step in (1, 2):
        write_checkpoint(run.path / "checkpoint" / f"step-{step}")
    (run.path / "checkpoint/step-2/__0_0.distcp").write_bytes(bytes(3))
    return run


def test_a_damaged_checkpoint_is_named_and_the_one_before_is_taken(damaged: RunDir) -> None:
    said: list[str] = []
    assert find_checkpoint(damaged, echo=said.append).name == "step-1"
    why = f"{damaged.path}/checkpoint/step-2 is corrupt: shard __0_0.distcp has 3 bytes, expected 5"
    assert said == [f"{why}. Using step-1 instead"]


def test_a_damaged_checkpoint_that_was_chosen_is_refused(damaged: RunDir) -> None:
    with pytest.raises(UsageError, match="has 3 bytes, expected 5"):
        find_checkpoint(damaged, 2)


def test_if_all_checkpoints_are_damaged_each_is_named(damaged: RunDir) -> None:
    (damaged.path / "checkpoint/step-1/.metadata").write_bytes(b"x")
    with pytest.raises(UsageError, match=r"no intact checkpoint: .*step-2.*; .*step-1.*"):
        find_checkpoint(damaged)


def test_a_disk_that_does_not_answer_is_no_damage(damaged: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """A rank would give the checkpoint another name, and train all steps since the one before it again."""

    def fail(path: Path, mode: str) -> None:
        raise OSError(5, "Input/output error", str(path))

    monkeypatch.setattr(Path, "open", fail)
    with pytest.raises(OSError, match=r"Input/output error: .*step-2/\.metadata"):
        find_checkpoint(damaged)
