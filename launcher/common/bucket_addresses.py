"""Addresses in object storage, such as ``s3://bucket/folder``."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

#: What an address begins with.
_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*://")


def is_storage_url(text: object) -> bool:
    """Whether a text is an address, and not a path or the name of a run."""
    return bool(_SCHEME.match(str(text)))


def validate_storage_url(address: str) -> str:
    """The address without a slash at its end. Raises ValueError if it is none, or may have a password in it. The error
    does not repeat the address."""
    if not is_storage_url(address):
        raise ValueError("no address in object storage: write s3://BUCKET/FOLDER or gs://BUCKET/FOLDER")

    parts = urlsplit(address)
    user, at, _ = parts.netloc.rpartition("@")
    is_account = parts.scheme in ("abfs", "abfss", "wasb", "wasbs")  # of Azure: CONTAINER@ACCOUNT
    if (at and not is_account) or ":" in user or parts.query or parts.fragment:
        raise ValueError(
            "an address must have no key or password in it, for it is shown and logged: write s3://BUCKET/FOLDER. "
            "Credentials are taken from the environment and from the files of your cloud's tools"
        )
    if not (parts.netloc or parts.path.strip("/")):
        raise ValueError("the address has no bucket: write s3://BUCKET/FOLDER")
    return address.rstrip("/")
