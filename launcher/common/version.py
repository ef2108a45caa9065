"""Identify the code that is running, and the format in which it stores runs."""

from __future__ import annotations

import contextlib

import launcher
from launcher.common.errors import KitError
from launcher.common.package_copy import PACKAGE_DIR
from launcher.common.system import run

#: The format of the runs that this version stores. docs/reference/compatibility.md lists the formats.
FORMAT = 4


def describe_version() -> str:
    """Return the version, followed by the commit if the kit runs from a clone."""
    clone = PACKAGE_DIR.resolve().parent
    commit = ""
    if (clone / ".git").exists():
        with contextlib.suppress(KitError):  # A compute node or an image may lack git.
            commit = run(["git", "-C", str(clone), "rev-parse", "--short=8", "HEAD"]).stdout.strip()
    return f"{launcher.__version__} ({commit})" if commit else launcher.__version__
