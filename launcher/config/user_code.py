"""Tell a user's code from installed packages, and trace an exception to it."""

from __future__ import annotations

import ast
import linecache
import os
import symtable
import sys
import sysconfig
import traceback
from types import ModuleType

from launcher.common.package_copy import PACKAGE_DIR
from launcher.config.recipes import TORCHTITAN_DIR

#: The directories of the standard library, the kit and the recipes' packages, and the names of other package folders.
INSTALLED_PREFIXES = tuple(f"{folder}/" for folder in (sysconfig.get_path("stdlib"), PACKAGE_DIR, TORCHTITAN_DIR))
INSTALLED_DIR_NAMES = ("/site-packages/", "/dist-packages/")
#: Packages that have the same contents on the login node and on the compute nodes.
COMMON_PACKAGES = {"launcher", "torch", "torchft", "torchtitan", "tyro", *sys.stdlib_module_names}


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


def is_certain_mistake(error: BaseException) -> bool:
    """Return whether ``error`` is a typo. Any other error may occur only because this is not a compute node."""
    frames = traceback.extract_tb(error.__traceback__)
    imported_files = [frame.filename for frame in frames if frame.name == "<module>"]
    is_in_dependency = len(imported_files) > 1 and not is_user_file(imported_files[-1])
    is_in_fallback = error.__context__ is not None and not error.__suppress_context__
    if is_in_dependency or is_in_fallback:
        return False
    if isinstance(error, NameError):
        return _is_undefined_name(error)
    if isinstance(error, AttributeError):
        return type(error.obj) is ModuleType and _is_common_module(error.obj.__name__)
    if isinstance(error, ImportError):
        return _is_common_module(error.name or "")
    return isinstance(error, SyntaxError) and (error.filename or "").endswith(".py")


def _is_common_module(name: str) -> bool:
    package = name.partition(".")[0]
    return package in COMMON_PACKAGES and package in sys.modules


def _is_undefined_name(error: NameError) -> bool:
    """Return whether no line of the file can define the missing name, including lines that run only on the nodes."""
    *_, (frame, _) = traceback.walk_tb(error.__traceback__)
    file = frame.f_code.co_filename
    source = "".join(linecache.getlines(file))
    if not source or error.name is None or error.name in frame.f_code.co_freevars:
        return False
    has_star_import = any(isinstance(node, ast.alias) and node.name == "*" for node in ast.walk(ast.parse(source)))
    symbols = symtable.symtable(source, file, "exec").get_symbols()
    defined_names = {symbol.get_name() for symbol in symbols if symbol.is_local() or symbol.is_declared_global()}
    return not has_star_import and error.name not in defined_names
