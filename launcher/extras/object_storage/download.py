"""Download checkpoints from object storage into a local run directory.

Downloads go to ``outputs/stored/BUCKET/…/<run>``, which has the layout of any other run directory. Nodes read the
checkpoint from the shared file system, including after a restart, so training never waits for a bucket.
"""

from __future__ import annotations

import time
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.common.files import write_atomic
from launcher.common.locks import acquire_lock
from launcher.common.system import Echo
from launcher.config import storage_urls
from launcher.extras.object_storage import transfer
from launcher.extras.object_storage.access import TRANSFER_IDLE_TIMEOUT_SECONDS, read_remote_run, run_with_timeout
from launcher.run.directory import Outputs, RunDir

#: Minimum interval between progress messages.
REPORT_INTERVAL_SECONDS = 10.0


def validate_address(address: str) -> str:
    try:
        return storage_urls.validate_storage_url(address)
    except ValueError as error:
        raise UsageError(str(error)) from None


def download_run(outputs: Outputs, address: str, echo: Echo, step: int | None = None) -> tuple[RunDir, int]:
    """Download a stored run with checkpoint ``step``, by default its latest complete one."""
    address = validate_address(address)
    content = read_remote_run(address)
    if "files" not in content:
        names = ", ".join(content["others"][:10])
        raise UsageError(f"{address} is not a run: {f'it contains {names}' if names else 'it is empty'}")

    for incomplete_step in content["cut"]:
        echo(f"the upload of step {incomplete_step} to {address} is incomplete")
    step = content["step"] if step is None else step
    if step is None:
        raise UsageError(f"{address} has no complete checkpoint")

    folder = RunDir(_local_path(outputs, address))
    folder.path.mkdir(parents=True, exist_ok=True)
    for name, text in content["files"].items():
        write_atomic(folder.path / name, text)
    _download_folder(f"{address}/checkpoint/step-{step}", folder.checkpoints / f"step-{step}", echo)
    return folder, step


def download_weights(outputs: Outputs, address: str, echo: Echo) -> Path:
    """Download a checkpoint or Hugging Face model, and return its local folder."""
    address = validate_address(address)
    return _download_folder(address, _local_path(outputs, address), echo)


def _local_path(outputs: Outputs, address: str) -> Path:
    return outputs.root / "stored" / address.partition("://")[2].strip("/")


def _download_folder(address: str, target: Path, echo: Echo) -> Path:
    """Download weights to ``target``, which may be wiped first, and return their folder."""
    target.parent.mkdir(parents=True, exist_ok=True)
    lock = acquire_lock(target.with_name(f".{target.name}.lock"))
    if lock is None:
        raise UsageError(f"another command is downloading {address} to {target}; wait for it to finish")

    done = 0
    reported_at = time.monotonic()

    def on_progress(count: int) -> None:
        nonlocal done, reported_at
        done += count
        if time.monotonic() - reported_at >= REPORT_INTERVAL_SECONDS:
            reported_at = time.monotonic()
            echo(f"downloaded {done / 1e9:.3g} GB")

    with lock:
        echo(f"downloading {address} to {target}")
        local_folder: Path = run_with_timeout(
            address,
            lambda folder, on_progress: transfer.download_files(folder, target, on_progress),
            on_progress,
            TRANSFER_IDLE_TIMEOUT_SECONDS,
        )
        return local_folder
