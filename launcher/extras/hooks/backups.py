"""Back up the paths that a save modifies, and replace files without losing their metadata.

A backup directory mirrors the absolute paths that one save modified. For replica group 0, attempt 3, step 20::

    run/kept/0-3-20/home/me/out/last.pt    the previous file
    run/kept/0-3-20/home/me/out/step-20    a symlink to `CREATED`: the save created this path

A backup is a hard link on a coherent file system, and a copy on any other (see `file_systems`). Neither hard links nor
server-side copies can cross file systems, so each other file system gets its own backup directory.
"""

from __future__ import annotations

import contextlib
import errno
import os
import shutil
import stat
import time
from collections.abc import Callable, Iterable
from pathlib import Path

from launcher.extras.hooks.file_systems import NFS_TYPES, file_system_of
from launcher.extras.hooks.saved_files import files_in

#: The backup root in the run directory.
BACKUP_ROOT = "kept"
#: Directory in the backup root that holds rolled-back files.
INCOMPLETE_DIR = "incomplete"
#: File in the backup root that exists if the disk has been full.
DISK_FULL_MARKER = "no-room"
#: Suffix of the backup of a checkpoint that existed before an attempt trained from scratch.
PRE_ATTEMPT_SUFFIX = "-before"
#: Symlink target that takes the place of a backup if the path did not exist.
CREATED = "nothing-was-here"
#: Symlink target that takes the place of a backup if the path was not backed up.
NOT_LINKED = "no-second-name"
#: Prefix of the temporary directory in which a replacement file is written.
TEMP_PREFIX = ".launcher-"


def backup_path(path: str, run: str | Path, name: str, *, in_run: bool = False) -> str:
    """Return where the backup directory ``name`` stores ``path``, creating its parents.

    If ``path`` is on another file system than the run and ``in_run`` is not set, the location is in the topmost
    ancestor there that the user owns, if any, and a symlink to that backup directory is created in the run.
    """
    root = Path(run, BACKUP_ROOT, name)
    root.mkdir(parents=True, exist_ok=True)
    parents = [folder for folder in Path(path).parents if folder.exists()]
    device = parents[0].stat().st_dev
    if not in_run and device != root.stat().st_dev:
        owned = [each for each in parents if each.stat().st_dev == device and each.stat().st_uid == os.geteuid()]
        if owned:
            link = Path(f"{root}-{device}")
            root = owned[-1] / f".{Path(run).name}.{BACKUP_ROOT}" / name
            with contextlib.suppress(FileExistsError):
                link.symlink_to(root)
    Path(f"{root}{path}").parent.mkdir(parents=True, exist_ok=True)
    return f"{root}{path}"


def back_up(
    path: str,
    run: str | Path,
    name: str,
    copy: Callable[[str, str], bool] | None,
    *,
    is_new: bool = False,
    read_only: bool = False,
    has_room: bool = True,
) -> str:
    """Try to preserve ``path`` in the backup directory ``name``, or else leave a marker there.

    An existing backup is kept.

    Args:
        copy: Copies the file where a hard link is unsafe, and returns whether it succeeded. None means that the file is
            not worth a copy.

    Returns:
        The backup if it is a hard link to the current file, so that overwriting the file would destroy it, or else "".
    """
    with contextlib.suppress(OSError):  # A parent directory is marked as created.
        backup = backup_path(path, run, name, in_run=read_only)
        is_new = is_new or not os.path.lexists(path)
        try:
            if is_new or read_only or not has_room:
                os.symlink(CREATED if is_new else NOT_LINKED, backup)
            elif file_system_of(path).is_coherent:
                os.link(path, backup, follow_symlinks=False)
            elif not os.path.lexists(backup) and not (copy and copy(path, backup)):
                os.symlink(NOT_LINKED, backup)
        except FileExistsError:
            if is_new and os.path.isdir(backup) and not any(map(is_restorable, files_in(backup))):
                shutil.rmtree(backup)  # One marker for the new directory replaces the markers for its files.
                os.symlink(CREATED, backup)
        except OSError:  # The file system has no hard links.
            os.symlink(NOT_LINKED, backup)
        if os.path.samestat(os.lstat(path), os.lstat(backup)):
            return backup
    return ""


def backup_dirs(run: str | Path, name: str) -> list[Path]:
    """Return the backup directories for the glob ``name``, on all file systems."""
    return [folder for suffix in ("", "-*") for folder in Path(run, BACKUP_ROOT).absolute().glob(f"{name}{suffix}")]


def list_backups(folders: Iterable[Path]) -> dict[str, str]:
    """Map each original path to its backup or marker in ``folders``."""
    roots = [str(folder.resolve()) for folder in folders]  # A directory on another file system is a symlink.
    found = {backup[len(root) :]: backup for root in roots for backup in files_in(root)}
    return {path: backup for path, backup in found.items() if not path.endswith(TEMP_PREFIX)}  # Partial copies.


def is_restorable(backup: str) -> bool:
    return read_marker(backup) not in (CREATED, NOT_LINKED)


def read_marker(backup: str) -> str:
    return os.readlink(backup) if os.path.islink(backup) else ""


def remove_backups(folders: Iterable[Path]) -> None:
    for folder in folders:
        target = folder.resolve()
        shutil.rmtree(target, ignore_errors=True)
        with contextlib.suppress(OSError):  # The parent may hold other backups.
            folder.unlink(missing_ok=True)
            target.parent.rmdir()


def release_backups(run: str | Path, device: int) -> None:
    """Replace the backups on ``device`` with markers, so that no save is rolled back in part."""
    for folder in backup_dirs(run, "[0-9]*"):
        with contextlib.suppress(FileNotFoundError):  # The launcher may be deleting this directory.
            for backup in filter(is_restorable, list_backups([folder]).values()):
                if os.lstat(backup).st_dev == device:
                    marker = f"{os.path.dirname(backup)}/{os.getpid()}-{time.time_ns()}{TEMP_PREFIX}"
                    os.symlink(NOT_LINKED, marker)
                    os.replace(marker, backup)


def is_safe_to_replace(path: str, run: str | Path, link: str = "") -> bool:
    """Return True if a rename to ``path`` has the same effect as writing it in place.

    That is not so if the old file has a hard link that is not a backup, or if another node may have cached its name.
    Unknown file systems may not support renames at all. ``link`` is the file's hard-link backup, if the caller has one.
    """
    file_system = file_system_of(path)
    if not os.path.exists(path):
        return file_system.is_coherent or file_system.type in NFS_TYPES
    if not file_system.is_coherent:
        return False

    status = os.stat(path)
    if status.st_nlink <= (2 if link else 1):
        return True
    own_links: set[str] = set()
    for backup in [file for folder in backup_dirs(run, "*") for file in files_in(str(folder.resolve()))]:
        with contextlib.suppress(FileNotFoundError):  # The launcher may delete backups concurrently.
            if os.path.samestat(status, os.lstat(backup)):
                own_links.add(backup)
    return os.stat(path).st_nlink <= 1 + len(own_links)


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
