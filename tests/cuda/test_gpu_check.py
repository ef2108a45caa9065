"""Run the parts of `launcher gpu-check` that need no values."""

from __future__ import annotations

import pytest

from tests.support.workspace import Workspace


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("checks", "stress_tests"), [("health,exchange", 2), ("averages", 1)])
def test_stress_tests_abort_and_reconnect_real_nccl(shell: Workspace, checks: str, stress_tests: int) -> None:
    options = "--cluster=local", "--small", "--patience=2", f"--only={checks}"
    output = shell.sh("python", "-m", "launcher", "gpu-check", *options, timeout=900)
    print(output)
    assert output.count("After 3 aborts") >= stress_tests
