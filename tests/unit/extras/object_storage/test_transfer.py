"""Tests of transfers to and from object storage, for which a local folder is substituted."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.extras.object_storage import transfer
from launcher.extras.object_storage.remote_folder import RemoteFolder
from tests.support.data_files import write_checkpoint


def write_files(folder: Path, files: Mapping[str, str]) -> None:
    folder.mkdir(parents=True, exist_ok=True)
    for name, text in files.items():
        (folder / name).write_text(text)


def download(source: Path, target: Path) -> Path:
    return transfer.download_files(RemoteFolder(f"file://{source}"), target, lambda count: None)


def test_downloading_run_folder_as_weights_fails_and_keeps_local_checkpoints(tmp_path: Path) -> None:
    run, local_dir = tmp_path / "bucket/tft-12", tmp_path / "stored/tft-12"
    write_files(run, {"run.json": "{}"})
    write_files(run / "checkpoint/step-5", {".metadata": "about", "0.distcp": "weights"})
    download(run / "checkpoint/step-5", local_dir / "checkpoint/step-5")

    with pytest.raises(UsageError, match=r"no weights found; specify .*step-N"):
        download(run, local_dir)
    assert (local_dir / "checkpoint/step-5/0.distcp").read_text() == "weights"


def test_changed_remote_weights_are_downloaded_without_overwriting_older_copies(tmp_path: Path) -> None:
    bucket, local_dir = tmp_path / "bucket/model", tmp_path / "stored/model"
    write_files(local_dir, {"model.safetensors": "a copy of an earlier version of the kit"})

    write_files(bucket, {"config.json": "{}", "model.safetensors": "one"})
    first = download(bucket, local_dir)
    assert download(bucket, local_dir) == first

    write_files(bucket, {"model.safetensors": "two"})
    second = download(bucket, local_dir)
    contents = [(folder / "model.safetensors").read_text() for folder in (first, second, local_dir)]
    assert contents == ["one", "two", "a copy of an earlier version of the kit"]


def test_partial_file_of_interrupted_upload_is_not_downloaded_and_is_cleaned_up(tmp_path: Path) -> None:
    """The machine rebooted while a file was being copied to another disk."""
    checkpoint, archive, part = tmp_path / "step-5", tmp_path / "archive", "__0_0.distcp.77.part"
    write_checkpoint(checkpoint)

    def upload() -> None:
        transfer.upload_checkpoint(checkpoint, RemoteFolder(f"file://{tmp_path}"), "archive", lambda count: None)

    upload()
    write_files(archive, {part: "half"})
    assert not (download(archive, tmp_path / "here") / part).exists()

    (archive / ".metadata").unlink()
    upload()
    assert not (archive / part).exists()
