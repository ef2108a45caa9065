"""Fixtures for the unit tests: new and recorded runs of two replica groups, and a lighthouse."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.common.protocol.torchft_adapter import load_native_module
from launcher.lighthouse.client import parse_url
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from launcher.run.directory import Outputs, RunDir
from tests.support.paths import FIXTURES
from tests.support.recorded_logs import unpack_recording
from tests.support.runs import run

__all__ = ["run"]


@pytest.fixture(params=sorted(path.name.partition(".")[0] for path in FIXTURES.glob("*.tar.xz")))
def recorded_logs(request: pytest.FixtureRequest) -> Path:
    """The directory with the logs of each recorded failure."""
    return unpack_recording(request.param)


@pytest.fixture(autouse=True)
def _stub_model_check(monkeypatch: pytest.MonkeyPatch) -> None:
    """Skip the model check, which takes seconds to import torch. tests/train/test_model_check.py covers it."""
    monkeypatch.setattr(checks, "run_model_check", lambda *args: ModelCheckResult(vocabulary=2048))


@pytest.fixture(scope="session")
def lighthouse_url() -> Iterator[str]:
    """The URL of a running lighthouse."""
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    yield f"http://127.0.0.1:{parse_url(server.address())[1]}"
    server.shutdown()


@pytest.fixture
def recorded_run(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """A finished run in which group 1 lost its node and recovered.

    The run's lighthouse is not queried, because another program may now use its port.
    """
    monkeypatch.setattr("launcher.lighthouse.registry.connection_problem", lambda url: "Connection refused")
    run = Outputs(tmp_path).run_for_array(5183502)
    shutil.copytree(unpack_recording("node-down"), run.path)
    return run


@pytest.fixture
def run_with_lost_group(recorded_run: RunDir) -> RunDir:
    """The recorded run, truncated to the time at which group 1 is lost."""
    lines = recorded_run.events(1).read_text().splitlines(keepends=True)
    exit_line = next(number for number, line in enumerate(lines) if '"exit"' in line)
    recorded_run.events(1).write_text("".join(lines[:exit_line]))

    log = recorded_run.path / "lighthouse.log"
    text = log.read_text()
    rejoin_offset = text.index("Quorum! Quorum { quorum_id: 3,")
    log.write_text(text[: text.rindex("\n", 0, rejoin_offset) + 1])
    return recorded_run
