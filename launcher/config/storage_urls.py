"""Recognize and validate object storage URLs, such as ``s3://bucket/folder``."""

from __future__ import annotations

import re
from urllib.parse import urlsplit

#: Matches the scheme at the start of a URL.
_SCHEME = re.compile(r"[a-z][a-z0-9+.-]*://")


def is_storage_url(text: object) -> bool:
    return bool(_SCHEME.match(str(text)))


def validate_storage_url(address: str) -> str:
    """Validate a storage URL, and return it without trailing slashes.

    Error messages never include the URL, because it may contain credentials.
    """
    if not is_storage_url(address):
        raise ValueError("not an object storage URL; use s3://BUCKET/FOLDER or gs://BUCKET/FOLDER")

    try:
        parts = urlsplit(address)
    except ValueError:  # urlsplit's message quotes the part of the URL that holds credentials.
        raise ValueError("the URL is malformed; use s3://BUCKET/FOLDER, without a key or password") from None
    user, at, _ = parts.netloc.rpartition("@")
    is_account = parts.scheme in ("abfs", "abfss", "wasb", "wasbs")  # Azure URLs contain CONTAINER@ACCOUNT.
    has_password = ":" in user or (":" in parts.netloc and "@" in parts.path)  # AWS secret keys can contain "/".
    has_user = bool(at) and not is_account
    may_have_token = bool(parts.query or parts.fragment)
    if has_user or has_password or may_have_token:
        raise ValueError(
            "the URL must not contain a key or password, because it is displayed and logged; use s3://BUCKET/FOLDER. "
            "Credentials are read from the environment and from the configuration files of your cloud's tools"
        )
    if not (parts.netloc or parts.path.strip("/")):
        raise ValueError("the URL has no bucket; use s3://BUCKET/FOLDER")
    return address.rstrip("/")
