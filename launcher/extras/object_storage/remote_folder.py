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

from launcher.extras.object_storage import OnProgress

#: Block size for uploads and downloads.
BLOCK_BYTES = 16 << 20
#: Number of blocks downloaded concurrently.
DOWNLOAD_THREADS = 8
#: Timeouts and retry limits for obstore.
OBSTORE_OPTIONS = {
    "client_options": {"allow_http": True, "connect_timeout": timedelta(seconds=10), "timeout": timedelta(minutes=2)},
    "retry_config": {"max_retries": 10, "retry_timeout": timedelta(minutes=5)},
}
#: Azure metadata key that changes on every read, so it must not affect a file's version.
AZURE_ACCESS_TIME_KEY = "last_accessed_on"


class RemoteFolder:
    """A client that lists, reads, writes and deletes the files under one object storage URL.

    File names are relative to the folder and may include subfolders.
    """

    def __init__(self, address: str) -> None:
        """Create a client for ``address``. Raises ImportError if the package for its URL scheme is not installed."""
        self.address = address
        scheme, _, path = address.replace("gcs://", "gs://", 1).partition("://")
        self._is_s3 = scheme == "s3"
        self._fs: Any
        if self._is_s3:
            from launcher.extras.object_storage.s3 import S3Files

            self._fs = S3Files()
            self._root = path.rstrip("/")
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
        """Map each entry of a folder to its size in bytes, or to None for a subfolder."""
        try:
            entries = self._fs.ls(self._path(name), detail=True, refresh=True)
        except (FileNotFoundError, NotADirectoryError):
            return {}
        folder_path = self._path(name).strip("/")  # A bucket may contain a placeholder object for the folder itself.
        return {
            entry["name"].rstrip("/").rpartition("/")[2]: None if entry["type"] == "directory" else entry["size"]
            for entry in entries
            if entry["name"].strip("/") != folder_path
        }

    def read(self, name: str) -> bytes:
        """Return the contents of a small file. Raises FileNotFoundError if it does not exist."""
        content: bytes = self._fs.cat_file(self._path(name))
        return content

    def version(self, name: str) -> str:
        """Hash a file's metadata, such as its ETag, to detect a replacement."""
        metadata = {
            key: value for key, value in self._fs.info(self._path(name)).items() if key != AZURE_ACCESS_TIME_KEY
        }
        return hashlib.sha256(repr(sorted(metadata.items())).encode()).hexdigest()

    def write(self, name: str, content: bytes) -> None:
        self._fs.pipe_file(self._path(name), content)

    def remove(self, name: str) -> None:
        self._fs.rm_file(self._path(name))

    def upload(self, source: Path, name: str, on_progress: OnProgress) -> None:
        """Upload a local file, which appears under ``name`` only after the upload."""
        target = self._path(name)
        if self._is_s3:
            self._fs.upload(source, target, BLOCK_BYTES, on_progress)
            return

        # Object stores publish an object when it is complete. A local file is visible at once, so it needs a rename.
        is_local = isinstance(self._fs, LocalFileSystem)
        part = f"{target}.{os.getpid()}.part" if is_local else target
        with (
            source.open("rb") as file,
            self._fs.open(part, "wb", block_size=BLOCK_BYTES, buffer_size=BLOCK_BYTES) as remote_file,
        ):
            while block := file.read(BLOCK_BYTES):
                remote_file.write(block)
                on_progress(len(block))
        if is_local:
            os.replace(part, target)

    def download(self, name: str, size: int, target: Path, on_progress: OnProgress) -> None:
        def block(start: int) -> bytes:
            return bytes(self._fs.cat_file(self._path(name), start=start, end=min(size, start + BLOCK_BYTES)))

        starts = range(0, size, BLOCK_BYTES)
        with target.open("wb") as file, ThreadPoolExecutor(DOWNLOAD_THREADS) as readers:
            for first in range(0, len(starts), DOWNLOAD_THREADS):  # Batching limits the blocks held in memory.
                for data in readers.map(block, starts[first : first + DOWNLOAD_THREADS]):
                    file.write(data)
                    on_progress(len(data))
