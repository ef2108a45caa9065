"""A folder in object storage.

S3 is accessed through boto3 (``s3.py``), and all other storage through fsspec. Google Cloud Storage uses obstore's
fsspec backend unless gcsfs is installed.
"""

from __future__ import annotations

import hashlib
import importlib.util
import os
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from pathlib import Path
from typing import Any

import fsspec
from fsspec.implementations.local import LocalFileSystem

from launcher.checkpoints.storage import OnProgress

#: Bytes that are read, sent or fetched at a time.
BLOCK_BYTES = 16 << 20
#: Blocks that are fetched at the same time.
DOWNLOAD_THREADS = 8
#: How long obstore waits for a server.
OBSTORE_OPTIONS = {
    "client_options": {"allow_http": True, "connect_timeout": timedelta(seconds=10), "timeout": timedelta(minutes=2)},
    "retry_config": {"max_retries": 10, "retry_timeout": timedelta(minutes=5)},
}
#: What Azure says of a file that changes when it is read.
AZURE_ACCESS_TIME_KEY = "last_accessed_on"


class RemoteFolder:
    """A folder in object storage. Names are those of files in it, also in folders below."""

    def __init__(self, address: str) -> None:
        """Raises ImportError if the package for such addresses is missing."""
        self.address = address
        scheme, _, path = address.replace("gcs://", "gs://", 1).partition("://")
        self._is_s3 = scheme == "s3"
        self._fs: Any
        if self._is_s3:
            from launcher.checkpoints.storage.s3 import S3Files

            self._fs, self._root = S3Files(), path.rstrip("/")
            return

        options: dict[str, Any] = {"auto_mkdir": True} if scheme == "file" else {}
        if scheme == "gs" and importlib.util.find_spec("gcsfs") is None:
            from obstore.fsspec import register

            register(scheme)
            options = OBSTORE_OPTIONS
        self._fs, root = fsspec.url_to_fs(f"{scheme}://{path}", skip_instance_cache=True, **options)
        self._root = root.rstrip("/")

    def _path(self, name: str) -> str:
        return f"{self._root}/{name}" if name else self._root

    def list(self, name: str = "") -> dict[str, int | None]:
        """Size of each file in a folder; None for a folder in it. Empty if there is no such folder."""
        try:
            entries = self._fs.ls(self._path(name), detail=True, refresh=True)
        except (FileNotFoundError, NotADirectoryError):
            return {}
        own = self._path(name).strip("/")  # a bucket may have an object for the folder itself
        return {
            each["name"].rstrip("/").rpartition("/")[2]: None if each["type"] == "directory" else each["size"]
            for each in entries
            if each["name"].strip("/") != own
        }

    def read(self, name: str) -> bytes:
        """The content of a small file. Raises FileNotFoundError if it is not there."""
        content: bytes = self._fs.cat_file(self._path(name))
        return content

    def version(self, name: str) -> str:
        """What tells a file from one that was there before, or comes later: it follows from its time, and its ETag."""
        about = {key: value for key, value in self._fs.info(self._path(name)).items() if key != AZURE_ACCESS_TIME_KEY}
        return hashlib.sha256(repr(sorted(about.items())).encode()).hexdigest()

    def write(self, name: str, content: bytes) -> None:
        self._fs.pipe_file(self._path(name), content)

    def remove(self, name: str) -> None:
        self._fs.rm_file(self._path(name))

    def upload(self, source: Path, name: str, on_progress: OnProgress) -> None:
        """Copy a file to the bucket."""
        target = self._path(name)
        if self._is_s3:
            self._fs.upload(source, target, BLOCK_BYTES, on_progress)
            return

        # An object appears when it is whole, and a file of a disk at once.
        is_disk = isinstance(self._fs, LocalFileSystem)
        part = f"{target}.{os.getpid()}.part" if is_disk else target
        with (
            source.open("rb") as file,
            self._fs.open(part, "wb", block_size=BLOCK_BYTES, buffer_size=BLOCK_BYTES) as sent,
        ):
            while block := file.read(BLOCK_BYTES):
                sent.write(block)
                on_progress(len(block))
        if is_disk:
            os.replace(part, target)

    def download(self, name: str, size: int, target: Path, on_progress: OnProgress) -> None:
        """Copy a file from the bucket."""

        def block(start: int) -> bytes:
            return bytes(self._fs.cat_file(self._path(name), start=start, end=min(size, start + BLOCK_BYTES)))

        starts = range(0, size, BLOCK_BYTES)
        with target.open("wb") as file, ThreadPoolExecutor(DOWNLOAD_THREADS) as readers:
            for first in range(0, len(starts), DOWNLOAD_THREADS):  # only so many wait in memory
                for data in readers.map(block, starts[first : first + DOWNLOAD_THREADS]):
                    file.write(data)
                    on_progress(len(data))
