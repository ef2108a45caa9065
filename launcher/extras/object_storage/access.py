"""Run object storage operations with a timeout, because a bucket may never respond."""

from __future__ import annotations

import queue
import re
import secrets
import threading
from collections.abc import Callable
from typing import Any

from launcher.common.errors import KitError, UsageError
from launcher.common.logs import ignore_errors
from launcher.common.redaction import redact_secrets
from launcher.extras.object_storage import OnProgress, transfer
from launcher.extras.object_storage.remote_folder import RemoteFolder

#: Timeout for requests that transfer little data.
REQUEST_TIMEOUT_SECONDS = 60.0
#: A transfer fails after this long without progress. Its total duration is not limited.
TRANSFER_IDLE_TIMEOUT_SECONDS = 600.0
#: Name of the object that is written to test access to a bucket.
PROBE_OBJECT = ".launcher-trial"
#: Storage client errors are truncated to this length.
MAX_ERROR_CHARS = 300


class StorageError(KitError):
    """An object storage operation failed or timed out. The message contains the address and the reason."""


def run_with_timeout(
    address: str,
    operation: Callable[[RemoteFolder, OnProgress], Any],
    on_progress: OnProgress = lambda count: None,
    idle_timeout: float = REQUEST_TIMEOUT_SECONDS,
) -> Any:
    """Return the result of ``operation``, or raise StorageError.

    The operation runs in a thread, which cannot be cancelled. If it stalls, it is abandoned and may run until the
    process exits.

    Args:
        address: URL of the remote folder.
        operation: Receives the folder and a progress callback. Each call of the callback resets the timeout.
        on_progress: Called in the calling thread with the number of bytes transferred since the previous call.
        idle_timeout: Maximum time in seconds without progress or a result.
    """
    messages: queue.SimpleQueue[tuple[str, Any]] = queue.SimpleQueue()

    def run() -> None:
        try:
            messages.put(("done", operation(RemoteFolder(address), lambda count: messages.put(("bytes", count)))))
        except Exception as error:  # A launcher error, or an error from any storage client.
            messages.put(("problem", format_storage_error(error)))

    threading.Thread(target=run, daemon=True).start()
    while True:
        try:
            kind, value = messages.get(timeout=idle_timeout)
        except queue.Empty:
            raise StorageError(f"{address}: no response for {idle_timeout:g} s") from None
        if kind == "done":
            return value
        if kind == "problem":
            raise StorageError(f"{address}: {value}")
        on_progress(value)


def check_writable(address: str) -> None:
    """Write a probe object, and raise UsageError if a run could not upload there."""
    try:
        run_with_timeout(address, probe_access)
    except StorageError as error:
        raise UsageError(
            f"{error}. Check that the bucket exists and that the credentials in your environment or cloud "
            "configuration files allow listing and writing. To train without object storage, pass `--storage off`"
        ) from None


def probe_access(folder: RemoteFolder, on_progress: OnProgress) -> None:
    """Test that a folder can be listed, written and read."""
    folder.list("checkpoint")  # Listing is a separate permission, and every upload requires it.
    try:
        _write_and_verify(folder, PROBE_OBJECT)
    except Exception as error:  # Each storage client has different exception types.
        # The object is missing if a concurrent probe deleted it.
        if not isinstance(error, FileNotFoundError) and PROBE_OBJECT not in folder.list():
            raise
        # Google Cloud Storage requires delete permission to overwrite an object, and forbids overwriting while a
        # retention policy applies. Retry with a new name.
        _write_and_verify(folder, f"{PROBE_OBJECT}-{secrets.token_hex(4)}")


def _write_and_verify(folder: RemoteFolder, name: str) -> None:
    content = b"The launcher writes this file to see whether it can write here.\n"
    folder.write(name, content)
    if folder.read(name) != content:
        raise OSError("the test object that was read back differs from what was written")
    with ignore_errors(Exception):  # Write permission does not imply delete permission.
        folder.remove(name)


def read_remote_run(address: str) -> dict[str, Any]:
    """Query a stored run's metadata files and latest steps.

    Returns:
        For a run, a dict with ``files`` (the contents of run.json and config.toml, by name), ``step`` (the latest
            complete checkpoint, or None) and ``cut`` (later steps whose upload is incomplete).
        For any other folder, a dict with only ``others``, the names of its non-hidden entries.
    """

    def read_run(folder: RemoteFolder, on_progress: OnProgress) -> dict[str, Any]:
        names = folder.list()
        if "run.json" not in names:
            return {"others": sorted(name for name in names if not name.startswith("."))}

        files = {name: folder.read(name).decode() for name in ("run.json", "config.toml") if name in names}
        step, incomplete_steps = transfer.latest_complete_step(folder)
        return {"files": files, "step": step, "cut": incomplete_steps}

    content: dict[str, Any] = run_with_timeout(address, read_run)
    return content


def require_unused_address(address: str) -> None:
    """Raise UsageError if the bucket has a run at the address.

    The address may be taken because another cluster can use the same job IDs.
    """
    if "files" in read_remote_run(address):
        raise UsageError(f"{address} contains checkpoints from another run; choose a different folder with --storage")


def format_storage_error(error: Exception) -> str:
    """Format an error as one truncated line, with likely secrets redacted.

    The message of a `KitError` is returned unchanged.
    """
    if isinstance(error, KitError):
        return str(error)
    text = " ".join(str(error).partition("Debug source:")[0].split()) or type(error).__name__
    xml_format = r"<Code>(.+?)</Code>.*?<Message>(.+?)</Message>"
    boto3_format = r"An error occurred \((.+?)\) when calling [^:(]*(?:\(reached max retries: \d+\))?: (.+)"
    response = re.search(xml_format, text) or re.match(boto3_format, text)
    if response:
        text = f"{response[2]} ({response[1]})"
    return redact_secrets(text)[:MAX_ERROR_CHARS]
