"""Run `backend_tests.py` with each version of torch."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from launcher.node.launch_spec import GPU_ENV_DEFAULTS, NO_WATCHDOG_ENV
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace


@pytest.mark.timeout(600)
def test_nccl_group_and_flight_recorder_work_with_real_backend(lone_shell: Workspace) -> None:
    tests = Path(__file__).with_name("backend_tests.py")
    rank = lone_shell.with_env(GPU_ENV_DEFAULTS | NO_WATCHDOG_ENV)
    assert " passed" in rank.sh("python", "-m", "pytest", "--noconftest", "--capture=no", str(tests), timeout=300)


def test_locked_torch_is_the_last_minor_version_that_the_package_allows() -> None:
    (limit,) = re.findall(r'"torch>=[\d.]+,<2\.(\d+)"', (REPOSITORY / "pyproject.toml").read_text())
    assert f"\ntorch==2.{int(limit) - 1}." in (REPOSITORY / "requirements.lock").read_text()
