"""Asks something of object storage, with a time limit: a bucket may never answer."""

from __future__ import annotations

import os
import queue
import re
import secrets
import threading
from collections.abc import Callable
from typing import Any

from launcher.checkpoints.storage import OnProgress, transfer
from launcher.checkpoints.storage.remote_folder import RemoteFolder
from launcher.common.errors import KitError, UsageError

#: Seconds without a word after which a question counts as not answered.
REQUEST_TIMEOUT_SECONDS = 60.0
#: Seconds without a word after which a copy has failed. It may be slow.
TRANSFER_IDLE_TIMEOUT_SECONDS = 600.0
#: Name of the object with which a bucket is tried.
PROBE_OBJECT = ".launcher-trial"
#: Names of variables whose values are never shown. Shorter values may be usual words.
SECRET_NAME_PATTERN = re.compile(r"(?i)(secret|token|password|credential|_key)")
MIN_SECRET_CHARS = 6
#: Longest problem that is told.
MAX_ERROR_CHARS = 300


class StorageError(KitError):
    """Object storage does not do what it should. The text names the address, and says why."""


def run_with_timeout(
    address: str,
    operation: Callable[[RemoteFolder, OnProgress], Any],
    on_progress: OnProgress = lambda count: None,
    idle_timeout: float = REQUEST_TIMEOUT_SECONDS,
) -> Any:
    """Do something with a folder, in a thread. One that hangs is left behind, and ends with this process.

    Args:
        on_progress: gets how many bytes were copied.
        patience: seconds for which the storage may be silent.

    Raises:
        StorageError: it has failed, or was silent.
    """
    messages = queue.SimpleQueue[tuple[str, Any]]()

    def run() -> None:
        try:
            messages.put(("done", operation(RemoteFolder(address), lambda count: messages.put(("bytes", count)))))
        except Exception as error:  # of this kit, or of some client of some storage
            messages.put(("problem", format_storage_error(error)))

    threading.Thread(target=run, daemon=True).start()
    while True:
        try:
            kind, value = messages.get(timeout=idle_timeout)
        except queue.Empty:
            raise StorageError(f"{address}: no answer for {idle_timeout:g} s") from None
        if kind == "done":
            return value
        if kind == "problem":
            raise StorageError(f"{address}: {value}")
        on_progress(value)


def check_writable(address: str) -> None:
    """Check that a run can write to an address."""
    try:
        run_with_timeout(address, probe_access)
    except StorageError as error:
        raise UsageError(
            f"{error}. See whether the bucket exists, and whether the credentials in your environment or in the files "
            "of your cloud's tools may list it and write to it. `--storage off` trains without it"
        ) from None


def probe_access(folder: RemoteFolder, on_progress: OnProgress) -> None:
    """List a folder, write a small object, and read it. The object stays: who may write may not always delete."""
    folder.list("checkpoint")  # needs a right of its own, and each copy does it
    try:
        _write_and_verify(folder, PROBE_OBJECT)
    except Exception:  # each client has errors of its own
        if PROBE_OBJECT not in folder.list():
            raise
        # Google lets only those replace an object who may delete it, and nobody while a retention policy keeps it.
        _write_and_verify(folder, f"{PROBE_OBJECT}-{secrets.token_hex(4)}")


def _write_and_verify(folder: RemoteFolder, name: str) -> None:
    """Write a small object, and read it."""
    content = b"The launcher writes this file to see whether it can write here.\n"
    folder.write(name, content)
    if folder.read(name) != content:
        raise OSError("what was written cannot be read again")


def read_remote_run(address: str) -> dict[str, Any]:
    """What the folder of a run has.

    Returns:
        ``files``: the texts that describe the run. ``step``: of its newest checkpoint. ``cut``: newer ones that are not
        complete. ``others``: if it is no run, what it has.
    """

    def read_run(folder: RemoteFolder, on_progress: OnProgress) -> dict[str, Any]:
        names = folder.list()
        if "run.json" not in names:
            return {"others": sorted(name for name in names if not name.startswith("."))}

        files = {name: folder.read(name).decode() for name in ("run.json", "config.toml") if name in names}
        step, cut = transfer.latest_complete_step(folder)
        return {"files": files, "step": step, "cut": cut}

    content: dict[str, Any] = run_with_timeout(address, read_run)
    return content


def require_unused_address(address: str) -> None:
    """Check that no run has this folder: another cluster may give the same numbers to its jobs."""
    if "files" in read_remote_run(address):
        raise UsageError(f"{address} has the checkpoints of another run: choose another folder with --storage")


def format_storage_error(error: Exception) -> str:
    """Why something has failed, in one line and without secrets."""
    if isinstance(error, KitError):
        return str(error)
    text = " ".join(str(error).partition("Debug source:")[0].split()) or type(error).__name__
    answer = re.search(r"<Code>(.+?)</Code>.*?<Message>(.+?)</Message>", text)  # what the server has answered
    if answer := answer or re.match(r"An error occurred \((.+?)\) when calling .*?: (.+)", text):  # boto3's format
        text = f"{answer[2]} ({answer[1]})"
    for name, value in os.environ.items():
        if SECRET_NAME_PATTERN.search(name) and len(value) >= MIN_SECRET_CHARS:
            text = text.replace(value, "…")
    return re.sub(r"(?i)((?:signature|credential|token|secret|password)[\w-]*[=:]\s*)[^\s&]+", r"\1…", text)[
        :MAX_ERROR_CHARS
    ]
