"""Sends a checkpoint to object storage, and fetches it.

A checkpoint counts as whole when it has its file ``.metadata``. So that one is sent last, after all other files were
counted. An object ``.save-…`` says of which save the files are: a run may save the same step twice. So another process
can go on with a copy that was cut, and two may work on the same one.
"""

from __future__ import annotations

import contextlib
import hashlib
import re
import shutil
from pathlib import Path

from launcher.checkpoints.on_disk import METADATA_FILE, checkpoint_problem
from launcher.checkpoints.storage import OnProgress
from launcher.checkpoints.storage.remote_folder import RemoteFolder
from launcher.common.errors import UsageError

#: Beginning of the name of the object that says of which save the files beside it are.
SAVE_MARKER_PREFIX = ".save-"
#: Ending of the name of a file that is being copied to a folder of a disk. It stays if the machine restarts meanwhile.
PARTIAL_SUFFIX = ".part"


def save_id(checkpoint: Path) -> str:
    """What tells a save from another one of the same step."""
    return _digest((checkpoint / METADATA_FILE).read_bytes())


def checkpoint_bytes(checkpoint: Path) -> int:
    return sum(path.stat().st_size for path in checkpoint.iterdir())


def upload_checkpoint(checkpoint: Path, storage: RemoteFolder, name: str, on_progress: OnProgress) -> None:
    """Copy a checkpoint to the folder of that name. What an earlier copy has sent already stays. Raises UsageError if
    it is damaged, and OSError if the storage refuses it, or does not have all of it in the end."""
    if why := checkpoint_problem(checkpoint):
        raise UsageError(why)
    metadata = (checkpoint / METADATA_FILE).read_bytes()
    sizes = {path.name: path.stat().st_size for path in checkpoint.iterdir() if path.name != METADATA_FILE}

    existing = storage.list(name)
    if METADATA_FILE in existing:
        if storage.read(f"{name}/{METADATA_FILE}") == metadata:
            return
        storage.remove(f"{name}/{METADATA_FILE}")  # first: from now on it is not whole
        del existing[METADATA_FILE]

    mark = f"{SAVE_MARKER_PREFIX}{save_id(checkpoint)}"
    if mark not in existing:
        for other in existing:  # parts of another save
            storage.remove(f"{name}/{other}")
        existing = {}
        storage.write(f"{name}/{mark}", b"The checkpoint is complete if there is a file .metadata.\n")

    for file, size in sorted(sizes.items()):
        if existing.get(file) == size:
            on_progress(size)
        else:
            storage.upload(checkpoint / file, f"{name}/{file}", on_progress)

    existing = storage.list(name)
    if missing := [file for file, size in sizes.items() if existing.get(file) != size]:
        raise OSError(f"{storage.address}/{name}/{missing[0]} has {existing.get(missing[0], 0)} bytes, and not all")

    storage.write(f"{name}/{METADATA_FILE}", metadata)
    for file in existing:
        if file.endswith(PARTIAL_SUFFIX):
            with contextlib.suppress(FileNotFoundError):  # another process has just copied it
                storage.remove(f"{name}/{file}")


def download_files(storage: RemoteFolder, target: Path, on_progress: OnProgress) -> Path:
    """Copy the files of a folder to this disk: a checkpoint, or a model of Hugging Face. What an earlier try has copied
    stays.

    Returns:
        The folder that has them now. Of a model, each upload gets one of its own in ``target``: a run that has not
        saved yet still needs the weights with which it began.

    Raises:
        UsageError: there are no weights at this address.
        OSError: there is no room for them.
    """
    files = storage.list().items()
    sizes = {
        file: size
        for file, size in files
        if size is not None and not (file.startswith(SAVE_MARKER_PREFIX) or file.endswith(PARTIAL_SUFFIX))
    }
    if METADATA_FILE not in sizes and not any(file.endswith(".safetensors") for file in sizes):
        raise UsageError(
            "there are no weights: name a folder with *.safetensors, or a checkpoint that is complete "
            "(…/checkpoint/step-N)"
        )

    if METADATA_FILE in sizes:
        metadata = storage.read(METADATA_FILE)
        save = _digest(metadata)
    else:
        metadata = b""
        save = _digest("".join(storage.version(file) for file in sorted(sizes)).encode())
        target = target / save

    mark = target / f"{SAVE_MARKER_PREFIX}{save}"
    if not mark.is_file():  # these are the files of another save, or none
        shutil.rmtree(target, ignore_errors=True)
        target.mkdir(parents=True)
        mark.touch()

    left = {file: size for file, size in sizes.items() if file != METADATA_FILE and not _has_size(target / file, size)}
    needed = sum(left.values())
    free = shutil.disk_usage(target).free
    if needed > free:
        raise OSError(f"{target} has room for {free / 1e9:.3g} GB, and {needed / 1e9:.3g} GB are needed")

    on_progress(sum(sizes.values()) - needed)
    for file, size in sorted(left.items()):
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
    """Step of the newest whole checkpoint in the folder of a run, and those after it, whose copies are not complete."""
    names = run.list("checkpoint")
    steps = sorted((int(name[5:]) for name in names if re.fullmatch(r"step-\d+", name)), reverse=True)

    cut: list[int] = []
    for step in steps:
        if METADATA_FILE in run.list(f"checkpoint/step-{step}"):
            return step, cut
        cut.append(step)
    return None, cut
