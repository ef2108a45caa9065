"""Tell a user's code from installed packages, and trace an exception to it."""

from __future__ import annotations

import os
import re
import sys
import sysconfig
import traceback

from launcher.common.package_copy import PACKAGE_DIR
from launcher.config.recipes import TITAN4_DIR

#: The directories of the standard library, the kit and torchtitan 0.4, and the names of those with other packages.
INSTALLED_PREFIXES = tuple(f"{folder}/" for folder in (sysconfig.get_path("stdlib"), PACKAGE_DIR, TITAN4_DIR))
INSTALLED_DIR_NAMES = ("/site-packages/", "/dist-packages/")
#: Packages that have the same contents on the login node and on the compute nodes.
COMMON_PACKAGES = {"launcher", "torch", "torchft", "torchtitan", "tyro", *sys.stdlib_module_names}
#: Matches a message or a line of code that involves a GPU or a rank's environment variables.
NODE_RESOURCE = re.compile("cuda|gpu|nvidia|nccl|driver|environ|getenv", re.IGNORECASE)


def is_user_file(path: str) -> bool:
    is_installed = path.startswith(INSTALLED_PREFIXES) or any(name in path for name in INSTALLED_DIR_NAMES)
    return os.path.isabs(path) and path.endswith(".py") and not is_installed


def error_location(error: BaseException) -> str:
    """Return the innermost ``file:line`` of the user's code that led to ``error``, or "" if there is none."""
    if isinstance(error, SyntaxError) and (error.filename or "").endswith(".py"):
        return f"{error.filename}:{error.lineno}"

    own_location = ""
    package_location = ""  # The user's code may be an installed package.
    for frame, line in traceback.walk_tb(error.__traceback__):
        file = frame.f_code.co_filename
        package = frame.f_globals.get("__name__", "").partition(".")[0]
        if is_user_file(file):
            own_location = f"{file}:{line}"
        elif file.endswith(".py") and package not in COMMON_PACKAGES and not package_location:
            package_location = f"{file}:{line}"
    return own_location or package_location


def describe_user_error(error: BaseException) -> str:
    """Format an error of the user's code as one line, or return "" for any other error."""
    location = error_location(error)
    message = error.msg if isinstance(error, SyntaxError) else " ".join(str(error).split())
    return f"{location}: {type(error).__name__}: {message}" if location else ""


def may_import_on_nodes(error: BaseException) -> bool:
    """Return whether a user's module may have failed to import only because this machine is not a compute node."""
    frames = traceback.extract_tb(error.__traceback__)
    imported_files = [frame.filename for frame in frames if frame.name == "<module>"]
    is_in_dependency = len(imported_files) > 1 and not is_user_file(imported_files[-1])
    if is_in_dependency or isinstance(error, OSError):
        return True
    if isinstance(error, ImportError):
        return not _is_misspelled_import(error)
    if isinstance(error, SyntaxError | NameError):
        return False
    return any(NODE_RESOURCE.search(text) for text in (str(error), *(frame.line or "" for frame in frames)))


def _is_misspelled_import(error: ImportError) -> bool:
    """Return whether the missing name belongs to a package of which the nodes have the same copy."""
    package = sys.modules.get((error.name or "").partition(".")[0])
    if package is None:
        return False
    return package.__name__ in COMMON_PACKAGES or is_user_file(getattr(package, "__file__", None) or "")
