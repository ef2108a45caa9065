"""The timeout of a test grows with the machine's load, but still stops a hung test."""

import subprocess
import sys

import pytest

from tests.support.paths import REPOSITORY

SLEEPING_TEST = """
import time
from tests.support import waiting

waiting.slowdown = lambda: {slowdown}

def test_sleep():
    time.sleep({seconds})
"""


@pytest.mark.parametrize(("slowdown", "seconds", "times_out"), [(1, 1, True), (100, 1, False), (2, 30, True)])
def test_timeout_is_multiplied_by_the_slowdown(tmp_path, slowdown, seconds, times_out):
    test = tmp_path / "test_sleep.py"
    test.write_text(SLEEPING_TEST.format(slowdown=slowdown, seconds=seconds))
    plugins = ["--disable-plugin-autoload", "-p", "pytest_timeout", "-p", "tests.support.load_timeouts"]
    argv = [sys.executable, "-m", "pytest", *plugins, "--timeout=0.3", "-o", "timeout_func_only=true", test]

    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=100, check=False)

    assert result.returncode == int(times_out), result.stdout + result.stderr
    assert ("Failed: Timeout" in result.stdout) == times_out
