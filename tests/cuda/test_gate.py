"""Run `symmetric_memory.py` with each version of torch."""

import re

import pytest


@pytest.mark.timeout(600)
def test_symmetric_memory_connects_through_the_gate(lone_shell):
    output = lone_shell.sh("python", "-m", "tests.cuda.symmetric_memory", timeout=300)
    assert re.findall(r"(?m)^result: (.*)", output) == ["2", "2"]
