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
from launcher.checkpoints.storage.folder import Folder
from launcher.common.errors import KitError, UsageError

#: Seconds without a word after which a question counts as not answered.
ANSWER_SECONDS = 60.0
#: Seconds without a word after which a copy has failed. It may be slow.
COPY_SECONDS = 600.0
#: Name of the object with which a bucket is tried.
TRIAL = ".launcher-trial"
#: Names of variables whose values are never shown. Shorter values may be usual words.
SECRET = re.compile(r"(?i)(secret|token|password|credential|_key)")
SHORTEST_SECRET = 6
#: Longest problem that is told.
LONGEST = 300


class StorageError(KitError):
    """Object storage does not do what it should. The text names the address, and says why."""


def ask(
    address: str,
    work: Callable[[Folder, OnProgress], Any],
    on_progress: OnProgress = lambda count: None,
    patience: float = ANSWER_SECONDS,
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
            messages.put(("done", work(Folder(address), lambda count: messages.put(("bytes", count)))))
        except Exception as error:  # of this kit, or of some client of some storage
            messages.put(("problem", in_words(error)))

    threading.Thread(target=run, daemon=True).start()
    while True:
        try:
            kind, value = messages.get(timeout=patience)
        except queue.Empty:
            raise StorageError(f"{address}: no answer for {patience:g} s") from None
        if kind == "done":
            return value
        if kind == "problem":
            raise StorageError(f"{address}: {value}")
        on_progress(value)


def check(address: str) -> None:
    """Check that a run can write to an address."""
    try:
        ask(address, attempt)
    except StorageError as error:
        raise UsageError(
            f"{error}. See whether the bucket exists, and whether the credentials in your environment or in the files "
            "of your cloud's tools may list it and write to it. `--storage off` trains without it"
        ) from None


def attempt(folder: Folder, on_progress: OnProgress) -> None:
    """List a folder, write a small object, and read it. The object stays: who may write may not always delete."""
    folder.list("checkpoint")  # needs a right of its own, and each copy does it
    try:
        _write(folder, TRIAL)
    except Exception:  # each client has errors of its own
        if TRIAL not in folder.list():
            raise
        # Google lets only those replace an object who may delete it, and nobody while a retention policy keeps it.
        _write(folder, f"{TRIAL}-{secrets.token_hex(4)}")


def _write(folder: Folder, name: str) -> None:
    """Write a small object, and read it."""
    content = b"The launcher writes this file to see whether it can write here.\n"
    folder.write(name, content)
    if folder.read(name) != content:
        raise OSError("what was written cannot be read again")


def find_run(address: str) -> dict[str, Any]:
    """What the folder of a run has.

    Returns:
        ``files``: the texts that describe the run. ``step``: of its newest checkpoint. ``cut``: newer ones that are not
        complete. ``others``: if it is no run, what it has.
    """

    def read_run(folder: Folder, on_progress: OnProgress) -> dict[str, Any]:
        names = folder.list()
        if "run.json" not in names:
            return {"others": sorted(name for name in names if not name.startswith("."))}

        files = {name: folder.read(name).decode() for name in ("run.json", "config.toml") if name in names}
        step, cut = transfer.newest(folder)
        return {"files": files, "step": step, "cut": cut}

    content: dict[str, Any] = ask(address, read_run)
    return content


def require_free(address: str) -> None:
    """Check that no run has this folder: another cluster may give the same numbers to its jobs."""
    if "files" in find_run(address):
        raise UsageError(f"{address} has the checkpoints of another run: choose another folder with --storage")


def in_words(error: Exception) -> str:
    """Why something has failed, in one line and without secrets."""
    if isinstance(error, KitError):
        return str(error)
    text = " ".join(str(error).partition("Debug source:")[0].split()) or type(error).__name__
    answer = re.search(r"<Code>(.+?)</Code>.*?<Message>(.+?)</Message>", text)  # what the server has answered
    if answer := answer or re.match(r"An error occurred \((.+?)\) when calling .*?: (.+)", text):  # boto3's format
        text = f"{answer[2]} ({answer[1]})"
    for name, value in os.environ.items():
        if SECRET.search(name) and len(value) >= SHORTEST_SECRET:
            text = text.replace(value, "…")
    return re.sub(r"(?i)((?:signature|credential|token|secret|password)[\w-]*[=:]\s*)[^\s&]+", r"\1…", text)[:LONGEST]
