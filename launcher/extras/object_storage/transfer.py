"""Upload a checkpoint to object storage, or download one.

A checkpoint is complete if it contains ``.metadata``, so that file is uploaded last, after the sizes of all other files
have been verified. A run may save the same step twice, so a ``.save-<id>`` marker identifies the save to which the
files belong. This allows another process to resume an interrupted upload, and two processes to upload
the same save concurrently.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import shutil
from pathlib import Path

from launcher.checkpoints.on_disk import METADATA_FILE, checkpoint_problem, save_id
from launcher.common.errors import UsageError
from launcher.extras.object_storage import OnProgress
from launcher.extras.object_storage.remote_folder import RemoteFolder
from launcher.run.run_secrets import shareable_copy

#: Name prefix of the marker that identifies the save to which the files in its folder belong.
SAVE_MARKER_PREFIX = ".save-"
#: Suffix of a file that is still being written to a file system. It is left behind if the host restarts.
PARTIAL_SUFFIX = ".part"


def checkpoint_bytes(checkpoint: Path) -> int:
    return sum(path.stat().st_size for path in checkpoint.iterdir())


def upload_checkpoint(checkpoint: Path, storage: RemoteFolder, name: str, on_progress: OnProgress) -> None:
    """Upload a checkpoint's missing files to ``name``, deleting any other save there."""
    if problem := checkpoint_problem(checkpoint):
        raise UsageError(problem)
    metadata = (checkpoint / METADATA_FILE).read_bytes()
    files = filter(Path.is_file, checkpoint.iterdir())  # A directory that a user has added is not part of it.
    sizes = {path.name: path.stat().st_size for path in files if path.name != METADATA_FILE}

    existing = storage.list(name)
    if METADATA_FILE in existing:
        if storage.read(f"{name}/{METADATA_FILE}") == metadata:
            return
        storage.remove(f"{name}/{METADATA_FILE}")  # Invalidate the old save before changing its files.
        del existing[METADATA_FILE]

    marker = f"{SAVE_MARKER_PREFIX}{save_id(checkpoint)}"
    if marker not in existing:
        for other in existing:  # These files belong to another save.
            storage.remove(f"{name}/{other}")
        existing = {}
        storage.write(f"{name}/{marker}", b"The checkpoint is complete if there is a file .metadata.\n")

    for file in ("run.json", "config.toml"):  # Earlier versions saved secrets in them.
        if size := sizes.pop(file, 0):
            storage.write(f"{name}/{file}", shareable_copy(checkpoint / file))
            on_progress(size)
    for file, size in sorted(sizes.items()):
        if existing.get(file) == size:
            on_progress(size)
        else:
            storage.upload(checkpoint / file, f"{name}/{file}", on_progress)

    existing = storage.list(name)
    if missing := [file for file, size in sizes.items() if existing.get(file) != size]:
        raise OSError(
            f"incomplete upload: {storage.address}/{name}/{missing[0]} has only {existing.get(missing[0], 0)} bytes"
        )

    storage.write(f"{name}/{METADATA_FILE}", metadata)
    for file in existing:
        if file.endswith(PARTIAL_SUFFIX):
            with contextlib.suppress(FileNotFoundError):  # Another process just renamed or removed it.
                storage.remove(f"{name}/{file}")


def download_files(storage: RemoteFolder, target: Path, on_progress: OnProgress) -> Path:
    """Download a checkpoint or model, wiping the destination if it holds anything else.

    Returns:
        The folder that contains the files. Each version of a Hugging Face model gets a separate subfolder of
            ``target``, because a run that has not saved a checkpoint yet still needs its initial weights.
    """
    sizes = {}
    for file, size in storage.list().items():
        is_upload_artifact = file.startswith(SAVE_MARKER_PREFIX) or file.endswith(PARTIAL_SUFFIX)
        if size is not None and not is_upload_artifact:
            sizes[file] = size
    if METADATA_FILE not in sizes and not any(file.endswith(".safetensors") for file in sizes):
        raise UsageError(
            "no weights found; specify a folder with *.safetensors files or a complete checkpoint (…/checkpoint/step-N)"
        )

    if METADATA_FILE in sizes:
        metadata = storage.read(METADATA_FILE)
        save = _digest(metadata)
    else:
        metadata = b""
        save = _digest("".join(storage.version(file) for file in sorted(sizes)).encode())
        target = target / save

    marker = target / f"{SAVE_MARKER_PREFIX}{save}"
    if not marker.is_file():  # The folder is missing or holds another save.
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        marker.touch()

    pending = {
        file: size for file, size in sizes.items() if file != METADATA_FILE and not _has_size(target / file, size)
    }
    needed = sum(pending.values())
    free = shutil.disk_usage(target).free
    if needed > free:
        raise OSError(
            f"not enough free space in {target}: {free / 1e9:.3g} GB available, {needed / 1e9:.3g} GB required"
        )

    on_progress(sum(sizes.values()) - needed)
    for file, size in sorted(pending.items()):
        part = target / f"{file}.part"
        storage.download(file, size, part, on_progress)
        part.rename(target / file)

    if metadata:
        (target / METADATA_FILE).write_bytes(metadata)
    return target


def _has_size(path: Path, size: int) -> bool:
    return path.is_file() and path.stat().st_size == size


def _digest(content: bytes) -> str:
    return hashlib.sha256(content).hexdigest()[:16]


def latest_complete_step(run: RemoteFolder) -> tuple[int | None, list[int]]:
    """Return the latest fully uploaded step, and the later steps that are incomplete."""
    names = run.list("checkpoint")
    steps = sorted((int(name[5:]) for name in names if re.fullmatch(r"step-\d+", name)), reverse=True)

    incomplete: list[int] = []
    for step in steps:
        if METADATA_FILE in run.list(f"checkpoint/step-{step}"):
            return step, incomplete
        incomplete.append(step)
    return None, incomplete
