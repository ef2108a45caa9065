"""Write a file under a temporary name and rename it, so that a kill leaves its old or its new version."""

from __future__ import annotations

import errno
import json
import os
import shutil
import stat
import time
from pathlib import Path

from launcher.extras.hooks.file_systems import NFS_TYPES, file_system_of

#: Prefix of the temporary directory in which a replacement file is written.
TEMP_PREFIX = ".launcher-"


def write_json(path: str | Path, value: object) -> None:
    """Write a record for the launcher. Several processes may write the same one."""
    temporary = Path(f"{path}.{os.getpid()}.part")
    temporary.write_text(json.dumps(value))
    temporary.replace(path)


def is_safe_to_replace(path: str) -> bool:
    """Return True if a rename to ``path`` has the same effect as writing it in place.

    That is not so if the old file has a hard link, or if another node may have cached its name. Unknown file systems
    may not support renames at all.
    """
    file_system = file_system_of(path)
    if not os.path.exists(path):
        return file_system.is_coherent or file_system.type in NFS_TYPES
    return file_system.is_coherent and os.stat(path).st_nlink == 1


def create_replacement(path: str, listing: str) -> str:
    """Return a temporary path for the new version of ``path``, or "" to write in place.

    The replacement gets the same name, because torch stores the name in the archive. It is therefore in a temporary
    subdirectory of the target's directory, whose group, default ACL and striping it inherits. The subdirectory is
    appended to the file ``listing``, so that the launcher can remove it after a kill.
    """
    folder = f"{os.path.dirname(path)}/{TEMP_PREFIX}{os.getpid()}-{time.time_ns()}"
    replacement = f"{folder}/{os.path.basename(path)}"
    if os.path.exists(path) and not (os.path.isfile(path) and os.access(path, os.W_OK)):
        return ""
    try:
        with open(listing, "a") as file:
            file.write(f"{folder}\n")
        os.mkdir(folder)
        if os.path.exists(path):
            create_like(path, replacement)
    except OSError:
        shutil.rmtree(folder, ignore_errors=True)
        return ""
    return replacement


def create_like(original: str, path: str) -> None:
    """Create an empty file with the owner, group, mode and xattrs of ``original``."""
    try:
        os.mknod(path)  # Lustre accepts a layout (the `lustre.lov` attribute) only until a file is first opened.
    except OSError:
        Path(path).touch(0o600)
    wanted, actual = os.stat(original), os.stat(path)
    if (wanted.st_uid, wanted.st_gid) != (actual.st_uid, actual.st_gid):
        os.chown(path, wanted.st_uid, wanted.st_gid)
    attributes, inherited = read_xattrs(original), read_xattrs(path)  # ACLs are extended attributes, too.
    for name in inherited.keys() - attributes.keys():
        os.removexattr(path, name)
    os.chmod(path, stat.S_IMODE(wanted.st_mode))
    for name, value in attributes.items() - read_xattrs(path).items():
        os.setxattr(path, name, value)
    actual = os.stat(path)
    if (wanted.st_uid, wanted.st_gid, wanted.st_mode) != (actual.st_uid, actual.st_gid, actual.st_mode):
        raise OSError(errno.EPERM, "the file system ignored a change of owner or mode", path)


def read_xattrs(path: str) -> dict[str, bytes]:
    try:
        return {name: os.getxattr(path, name) for name in os.listxattr(path)}
    except OSError as error:
        if error.errno != errno.ENOTSUP:
            raise
        return {}
