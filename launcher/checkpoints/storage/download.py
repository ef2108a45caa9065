"""Brings checkpoints from object storage to this disk, as if their run had trained here.

They are in ``outputs/stored/BUCKET/…/<run>``, a folder like that of any run. The nodes then read them from the shared
disk, also after a restart: a run must not wait for a bucket.
"""

from __future__ import annotations

import time
from pathlib import Path

from launcher.checkpoints.storage import transfer
from launcher.checkpoints.storage.access import TRANSFER_IDLE_TIMEOUT_SECONDS, read_remote_run, run_with_timeout
from launcher.common import bucket_addresses
from launcher.common.errors import UsageError
from launcher.common.files import write_atomic
from launcher.common.locks import acquire_lock
from launcher.common.system import Echo
from launcher.run import Outputs, RunDir

#: Seconds between two lines that say how far it is.
REPORT_INTERVAL_SECONDS = 10.0


def validate_address(address: str) -> str:
    """An address that a person has typed. It must have no password in it."""
    try:
        return bucket_addresses.validate_storage_url(address)
    except ValueError as error:
        raise UsageError(str(error)) from None


def download_run(outputs: Outputs, address: str, echo: Echo, step: int | None = None) -> tuple[RunDir, int]:
    """The run at an address, with the checkpoint of this step (None: the newest). Returns the run as a folder on this
    disk, and the step."""
    address = validate_address(address)
    content = read_remote_run(address)
    if "files" not in content:
        names = ", ".join(content["others"][:10])
        raise UsageError(f"{address} is no run: {f'it has {names}' if names else 'there is nothing'}")

    for each in content["cut"]:
        echo(f"the copy of step {each} in {address} is not complete")
    step = content["step"] if step is None else step
    if step is None:
        raise UsageError(f"{address} has no checkpoint that is complete")

    folder = RunDir(_local_path(outputs, address))
    folder.path.mkdir(parents=True, exist_ok=True)
    for name, text in content["files"].items():
        write_atomic(folder.path / name, text)
    _download_folder(f"{address}/checkpoint/step-{step}", folder.checkpoints / f"step-{step}", echo)
    return folder, step


def download_weights(outputs: Outputs, address: str, echo: Echo) -> Path:
    """The folder at an address, on this disk: a checkpoint, or a model of Hugging Face."""
    address = validate_address(address)
    return _download_folder(address, _local_path(outputs, address), echo)


def _local_path(outputs: Outputs, address: str) -> Path:
    return outputs.root / "stored" / address.partition("://")[2].strip("/")


def _download_folder(address: str, target: Path, echo: Echo) -> Path:
    """Copy a folder to this disk, and say how far that is; returns where its files are."""
    target.parent.mkdir(parents=True, exist_ok=True)
    lock = acquire_lock(target.with_name(f".{target.name}.lock"))
    if lock is None:
        raise UsageError(f"another command copies {address} to {target}: wait until it has ended")

    done = 0
    reported_at = time.monotonic()

    def on_progress(count: int) -> None:
        nonlocal done, reported_at
        done += count
        if time.monotonic() - reported_at >= REPORT_INTERVAL_SECONDS:
            reported_at = time.monotonic()
            echo(f"{done / 1e9:.3g} GB are here")

    with lock:
        echo(f"copying {address} to {target}")
        place: Path = run_with_timeout(
            address,
            lambda folder, on_progress: transfer.download_files(folder, target, on_progress),
            on_progress,
            TRANSFER_IDLE_TIMEOUT_SECONDS,
        )
        return place
