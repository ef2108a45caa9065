"""Where torchft can be installed. Container images import this module, so it uses only the standard library."""

import platform
import sys

#: The latest Python for which the pinned nightly has a wheel. It has no source distribution.
NEWEST_PYTHON = 3, 13


def why_unavailable() -> str:
    """Return why pip cannot install torchft for this Python, and what to use instead, or "" if it can."""
    if platform.machine() != "x86_64":
        return f"torchft is not available for this machine's architecture ({platform.machine()}); use x86-64 machines"
    if sys.version_info[:2] > NEWEST_PYTHON:
        running, newest = ("{}.{}".format(*version) for version in (sys.version_info, NEWEST_PYTHON))
        return f"the pinned torchft has no wheel for Python {running}; use an environment with Python {newest}"
    return ""
