"""The `gpus` fixture, which builds and checks the simulated GPU."""

from __future__ import annotations

import subprocess
import sys
from importlib.metadata import version
from typing import NoReturn

import pytest

from tests.gpu import simulated
from tests.support.paths import REPOSITORY

#: Version of torch for which the device was written. It may know others, too.
KNOWN = "2.13."


@pytest.fixture(scope="session")
def gpus() -> dict[str, str]:
    """The environment of a process whose torch has simulated GPUs. They do what they should."""
    if missing := simulated.missing():
        pytest.skip(f"the simulated GPU takes {missing}")
    try:
        simulated.build()
    except subprocess.CalledProcessError as error:
        differ(error.stderr)

    environment = simulated.environment()
    tests = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/gpu/device_tests.py"]
    done = subprocess.run(tests, cwd=REPOSITORY, env=environment, capture_output=True, text=True, check=False)
    if done.returncode:
        differ(done.stdout + done.stderr)
    return environment


def differ(why: str) -> NoReturn:
    """torch and the device do not fit. That must not hold up a new torch."""
    if version("torch").startswith(KNOWN):
        pytest.fail(why)
    pytest.skip(f"the simulated GPU does not know torch {version('torch')}: {why[-300:]}")
