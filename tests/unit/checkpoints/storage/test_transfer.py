"""Weights are fetched from object storage. Here, a folder of this disk stands for it."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from launcher.checkpoints.storage import transfer
from launcher.checkpoints.storage.remote_folder import RemoteFolder
from launcher.common.errors import UsageError
from tests.support.data_files import write_checkpoint


def put(folder: Path, files: Mapping[str, str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text)


def fetch(source: Path, target: Path) -> Path:
    return transfer.download_files(RemoteFolder(f"file://{source}"), target, lambda count: None)


def test_a_run_is_no_weights_and_its_checkpoints_stay(tmp_path: Path) -> None:
    run, here = tmp_path / "bucket/tft-12", tmp_path / "stored/tft-12"
    put(run, {"run.json": "{}"})
    put(run / "checkpoint/step-5", {".metadata": "about", "0.distcp": "weights"})
    fetch(run / "checkpoint/step-5", here / "checkpoint/step-5")

    with pytest.raises(UsageError, match=r"no weights found; specify .*step-N"):
        fetch(run, here)
    assert (here / "checkpoint/step-5/0.distcp").read_text() == "weights"


def test_a_new_upload_is_fetched_and_the_weights_of_older_runs_stay(tmp_path: Path) -> None:
    bucket, here = tmp_path / "bucket/model", tmp_path / "stored/model"
    put(here, {"model.safetensors": "a copy of an earlier version of the kit"})

    put(bucket, {"config.json": "{}", "model.safetensors": "one"})
    first = fetch(bucket, here)
    assert fetch(bucket, here) == first

    put(bucket, {"model.safetensors": "two"})
    second = fetch(bucket, here)
    found = [(folder / "model.safetensors").read_text() for folder in (first, second, here)]
    assert found == ["one", "two", "a copy of an earlier version of the kit"]


def test_what_a_copy_has_left_that_was_cut_is_not_fetched_and_leaves_the_archive(tmp_path: Path) -> None:
    """The machine has restarted while a file was copied to another disk."""
    checkpoint, archive, part = tmp_path / "step-5", tmp_path / "archive", "__0_0.distcp.77.part"
    write_checkpoint(checkpoint)

    def send() -> None:
        transfer.upload_checkpoint(checkpoint, RemoteFolder(f"file://{tmp_path}"), "archive", lambda count: None)

    send()
    put(archive, {part: "half"})
    assert not (fetch(archive, tmp_path / "here") / part).exists()

    (archive / ".metadata").unlink()
    send()
    assert not (archive / part).exists()
