"""Build and check the simulated GPU for the `gpus` fixture."""

from __future__ import annotations

import subprocess
import sys
import tempfile
from importlib.metadata import version
from typing import NoReturn

import pytest

from tests.gpu import simulated
from tests.support.paths import REPOSITORY

#: The torch version for which the simulated GPU was written. Other versions may also work.
SUPPORTED_TORCH = "2.13."


def prepare_simulated_gpus() -> dict[str, str]:
    """Build the device, run its own tests, and return the environment that enables it."""
    if missing := simulated.missing_prerequisite():
        pytest.fail(f"the simulated GPU requires {missing}", pytrace=False)
    try:
        simulated.build()
    except subprocess.CalledProcessError as error:
        fail(error.stderr)

    environment = simulated.environment()
    tests = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/gpu/device_tests.py"]
    with tempfile.TemporaryDirectory() as folder:  # In the default one, two workers would race to remove old sessions.
        command = [*tests, "--basetemp", folder]
        result = subprocess.run(command, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    if result.returncode:
        fail(result.stdout + result.stderr)
    return environment


def fail(error: str) -> NoReturn:
    """Fail because the device is broken, and name the torch version to install if this is another one."""
    advice = f"\nThe simulated GPU was written for torch {SUPPORTED_TORCH}x. Install that version, or port the device."
    pytest.fail(error + ("" if version("torch").startswith(SUPPORTED_TORCH) else advice), pytrace=False)
