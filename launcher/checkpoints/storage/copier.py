"""Copies the checkpoints of a run to object storage, and then removes old ones from the disk.

It is a process of its own, on the machine of the lighthouse. So it disturbs no training, and it goes on when the run
has ended. If it is lost, the checkpoints stay on the disk, and the next one goes on.
"""

from __future__ import annotations

import contextlib
import json
import os
import shutil
import socket
import subprocess
import sys
import time
from collections.abc import Collection, Iterator
from pathlib import Path

from launcher.checkpoints.on_disk import METADATA_FILE, checkpoint_problem, list_checkpoints, removable_checkpoints
from launcher.checkpoints.storage import OnProgress, transfer
from launcher.checkpoints.storage.access import TRANSFER_IDLE_TIMEOUT_SECONDS, StorageError, run_with_timeout
from launcher.checkpoints.storage.download import validate_address
from launcher.checkpoints.storage.remote_folder import RemoteFolder
from launcher.checkpoints.storage.transfer import checkpoint_bytes, save_id
from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.common.events import Event, append_events
from launcher.common.files import read_json, write_atomic
from launcher.common.locks import acquire_lock
from launcher.common.system import Echo, start_detached
from launcher.run import RunDir

#: Seconds before a copy that has failed is tried again. Each pause is twice as long as the last one.
INITIAL_BACKOFF_SECONDS = 5.0
MAX_BACKOFF_SECONDS = 300.0
#: Seconds after which a copier gives up, if the storage has taken nothing since.
GIVE_UP_SECONDS = 7 * 86400.0
#: Seconds between two events that say how far a copy is.
REPORT_INTERVAL_SECONDS = 30.0
#: Seconds for a copier that has found nothing more to end.
LOCK_TIMEOUT_SECONDS = 10.0
#: Seconds between two looks of the guardian for checkpoints that nobody copies.
POLL_INTERVAL_SECONDS = 60.0
#: Variables with keys of Amazon. If there is a session token, these keys end after some hours.
AWS_CREDENTIAL_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN")


class UploadRecords:
    """Which checkpoints of a run are in object storage, as files in its folder say."""

    def __init__(self, run: RunDir, address: str) -> None:
        """``address``: of the run's folder in object storage."""
        self.address = address
        self._run = run
        self._uploaded_save_ids: dict[int, str] = {}
        """Saves that were copied by this process, by step. On a full disk, no file can say it."""

    def pending_checkpoints(self) -> list[tuple[int, Path]]:
        """Step and folder of the checkpoints on the disk that the storage does not have, the oldest first."""
        return [(step, path) for step, path in self._local_checkpoints() if not self._is_uploaded(step, path)]

    def record_upload(self, step: int, checkpoint: Path) -> None:
        """The storage has all of a checkpoint."""
        self._uploaded_save_ids[step] = save_id(checkpoint)
        note = {"address": self.address, "save": self._uploaded_save_ids[step]}
        with contextlib.suppress(KitError, OSError):
            self._run.uploads.mkdir(exist_ok=True)
            write_atomic(self._run.upload_record(step), json.dumps(note) + "\n")

    def prune_uploaded(self, keep: int, keep_every: int) -> None:
        """Remove checkpoints from the disk that the storage has. Arguments: as of `outdated`."""
        for step, path in removable_checkpoints(self._run.checkpoints, keep, keep_every):
            if (path / METADATA_FILE).is_file() and self._is_uploaded(step, path):
                shutil.rmtree(path, ignore_errors=True)

    def _is_uploaded(self, step: int, checkpoint: Path) -> bool:
        """Whether the storage has this checkpoint, and not an earlier save of the same step."""
        save = save_id(checkpoint)
        if self._uploaded_save_ids.get(step) == save:
            return True
        note = read_json(self._run.upload_record(step)) or {}
        return (note.get("address"), note.get("save")) == (self.address, save)

    def _local_checkpoints(self) -> list[tuple[int, Path]]:
        checkpoints = list_checkpoints(self._run.checkpoints)
        return [(step, path) for step, path in checkpoints if (path / METADATA_FILE).is_file()]


def uploaded_steps(run: RunDir) -> dict[str, list[int]]:
    """Steps whose checkpoints are in object storage, by the address of the run's folder there."""
    by_address: dict[str, list[int]] = {}
    for path in run.uploads.glob("step-*.json"):
        with contextlib.suppress(KitError):
            note = read_json(path) or {}
            by_address.setdefault(str(note.get("address")), []).append(int(path.stem.removeprefix("step-")))
    return {address: sorted(steps) for address, steps in by_address.items()}


class CheckpointUploader:
    """Copies the checkpoints of one run."""

    def __init__(self, run: RunDir, address: str, echo: Echo = lambda text: None) -> None:
        """``address``: of the run's folder in object storage."""
        self._run = run
        self._echo = echo
        self.num_uploaded = 0
        self.corrupt_checkpoints = set[Path]()
        self._removed_credentials: dict[str, str] = {}
        """Keys for the storage that were taken out of the environment."""
        self._records = UploadRecords(run, address)
        self._events_path = run.path / f"copies.{socket.gethostname()}.jsonl"

    def run(self) -> bool:
        """Copy the checkpoints that are missing, and remove old ones from the disk. Returns whether the storage has
        taken all of them. (Those that are damaged are not sent.)"""
        manifest = self._run.manifest()
        while True:
            if manifest.storage == self._records.address:  # otherwise the ranks remove old ones
                self._records.prune_uploaded(manifest.keep_latest, manifest.keep_every)
            left = [
                (step, path)
                for step, path in self._records.pending_checkpoints()
                if path not in self.corrupt_checkpoints
            ]
            if not left:
                return True

            step, checkpoint = left[0]
            try:
                if damage := checkpoint_problem(checkpoint):
                    self.corrupt_checkpoints.add(checkpoint)
                    self._report_failure(step, damage)
                    continue

                self._upload(step, checkpoint)
                self.num_uploaded += 1
            except (StorageError, OSError) as error:
                self._report_failure(step, str(error).removeprefix(f"{self._records.address}: "))
                self._toggle_env_credentials()
                return False

    def _upload(self, step: int, checkpoint: Path) -> None:
        began = time.monotonic()
        size = checkpoint_bytes(checkpoint)
        done = 0
        reported_at = began

        def send(storage: RemoteFolder, on_progress: OnProgress) -> None:
            self._upload_run_files(storage)
            transfer.upload_checkpoint(checkpoint, storage, f"checkpoint/step-{step}", on_progress)

        def on_progress(count: int) -> None:
            nonlocal done, reported_at
            done += count
            if time.monotonic() - reported_at >= REPORT_INTERVAL_SECONDS:
                reported_at = time.monotonic()
                self._emit("copying", step=step, part=round(done / size, 3))
                self._echo(f"step {step}: {done / size:.0%} of {size / 1e9:.3g} GB")

        run_with_timeout(self._records.address, send, on_progress, TRANSFER_IDLE_TIMEOUT_SECONDS)
        self._records.record_upload(step, checkpoint)

        seconds = round(time.monotonic() - began, 1)
        self._emit("copied", step=step, address=self._records.address, bytes=size, seconds=seconds)
        self._echo(f"step {step} is copied: {size / 1e9:.3g} GB in {seconds:g} s")

    def _upload_run_files(self, storage: RemoteFolder) -> None:
        """Copy what is needed beside a checkpoint to go on. Raises UsageError if the address has another run."""
        manifest = self._run.manifest_path.read_bytes()
        if "run.json" not in storage.list():
            storage.write("run.json", manifest)
            if self._run.config.is_file():
                storage.write("config.toml", self._run.config.read_bytes())
        elif storage.read("run.json") != manifest:
            raise UsageError(f"{storage.address} has the checkpoints of another run of that name")

    def _toggle_env_credentials(self) -> None:
        """Take keys that end after some hours out of the environment, or put them back. Without them, Amazon's clients
        look into their own files, where a person may have put new ones."""
        if self._removed_credentials:
            os.environ.update(self._removed_credentials)
            self._removed_credentials = {}
        elif "AWS_SESSION_TOKEN" in os.environ:
            self._removed_credentials = {
                name: os.environ.pop(name) for name in AWS_CREDENTIAL_VARIABLES if name in os.environ
            }

    def _report_failure(self, step: int, reason: str) -> None:
        self._emit("copying", step=step, problem=reason)
        self._echo(f"step {step} is not copied: {reason}")

    def _emit(self, kind: str, **fields: object) -> None:
        with contextlib.suppress(OSError):  # the disk is full
            append_events(self._events_path, Event(t=time.time(), kind=kind, fields=fields))


class UploadSupervisor:
    """Sees to it that a copier runs whenever a run has something to copy. Of its guardian."""

    def __init__(self, run: RunDir) -> None:
        self._run = run
        self._address: str | None = None
        """Where the checkpoints go; None: the run was not asked yet."""
        self._saved_steps: tuple[int, ...] = ()
        self._next_poll_at = 0.0
        self._process: subprocess.Popen[bytes] | None = None

    def start_if_needed(self, saved: Collection[int]) -> None:
        """Start a copier, if there is a new checkpoint, or one that nobody copies. ``saved`` has the steps of the
        newest checkpoints."""
        if self._address is None:
            self._address = self._run.manifest().storage
        if not self._address or (self._process is not None and self._process.poll() is None):
            return

        is_new = tuple(saved) != self._saved_steps
        if not is_new and time.monotonic() < self._next_poll_at:
            return

        self._saved_steps = tuple(saved)
        self._next_poll_at = time.monotonic() + POLL_INTERVAL_SECONDS
        steps = [step for step, _ in list_checkpoints(self._run.checkpoints)]
        if steps and (is_new or not all(self._run.upload_record(step).exists() for step in steps)):
            self._run.uploads.mkdir(exist_ok=True)
            with (self._run.uploads / "copier.log").open("a") as log:
                self._process = start_detached([sys.executable, "-m", __name__, str(self._run.path)], log)

    def wait_for_uploads(self) -> None:
        """Wait for the last copies. If this process is that of a Slurm job, the job would end before them."""
        for _ in range(2):  # the last checkpoint may have come when a copier was about to end
            with contextlib.suppress(KitError, OSError, subprocess.TimeoutExpired):
                self._next_poll_at = 0.0
                self.start_if_needed(self._saved_steps)
                if self._process is not None:
                    self._process.wait(GIVE_UP_SECONDS)


@contextlib.contextmanager
def upload_lock(run: RunDir, timeout: float = 0.0) -> Iterator[bool]:
    """Whether no other process of this machine copies the checkpoints of a run, after up to ``patience`` seconds for
    another one to end. None begins until this ends."""
    run.uploads.mkdir(exist_ok=True)
    lock = acquire_lock(run.uploads / f".{socket.gethostname()}.lock", timeout)
    with lock or contextlib.nullcontext():
        yield lock is not None


def upload_run(run: RunDir, storage: str, echo: Echo) -> None:
    """Copy the checkpoints of a run to object storage, as far as they are not there yet. ``storage`` is the address;
    empty: that of the run."""
    address = f"{validate_address(storage)}/{run.name}" if storage else run.manifest().storage
    if not address:
        raise UsageError(f"{run.name} has no place in object storage: name one with --storage s3://BUCKET/FOLDER")

    with upload_lock(run) as is_alone:
        if not is_alone:
            raise UsageError(f"another process copies the checkpoints of {run.name} already: `{LAUNCHER} monitor`")
        work = CheckpointUploader(run, address, echo)
        if not work.run() or work.corrupt_checkpoints:
            raise KitError(f"{address} does not have all checkpoints, see above. They are still on the disk")
    echo(f"done: {address}")


def main() -> None:
    """Copy the checkpoints of the run in a folder."""
    run = RunDir(Path(sys.argv[1]))
    os.setpriority(os.PRIO_PROCESS, 0, 5)  # this machine may be a login node

    copier = CheckpointUploader(run, run.manifest().storage, lambda text: print(text, flush=True))
    gives_up_at = time.monotonic() + GIVE_UP_SECONDS
    copied = 0
    pause = INITIAL_BACKOFF_SECONDS
    while time.monotonic() < gives_up_at:
        with upload_lock(run, LOCK_TIMEOUT_SECONDS) as is_alone:  # one that does not end sees new checkpoints itself
            if not is_alone or copier.run():
                return

        if copier.num_uploaded > copied:
            copied = copier.num_uploaded
            pause = INITIAL_BACKOFF_SECONDS
            gives_up_at = time.monotonic() + GIVE_UP_SECONDS
        time.sleep(pause)  # meanwhile, a person may copy them with `launcher upload`
        pause = min(2 * pause, MAX_BACKOFF_SECONDS)


if __name__ == "__main__":
    main()
