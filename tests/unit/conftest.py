"""Runs of two replica groups: one that has only begun, and recorded ones."""

from __future__ import annotations

import shutil
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.lighthouse.client import parse_url
from launcher.lighthouse.server import load_native_module
from launcher.preflight import checks
from launcher.preflight.torchtitan_check import ModelCheckResult
from launcher.run import Outputs, RunDir
from tests.support.paths import FIXTURES
from tests.support.recorded_logs import unpacked
from tests.support.runs import run

__all__ = ["run"]


@pytest.fixture(params=sorted(path.name.partition(".")[0] for path in FIXTURES.glob("*.tar.xz")))
def scene(request: pytest.FixtureRequest) -> Path:
    """The logs of each recorded failure."""
    return unpacked(request.param)


@pytest.fixture(autouse=True)
def _rehearsed(monkeypatch: pytest.MonkeyPatch) -> None:
    """To load torch takes seconds. tests/train/test_model_check.py does it."""
    monkeypatch.setattr(checks, "run_model_check", lambda *details: ModelCheckResult(vocabulary=2048))


@pytest.fixture(scope="session")
def lighthouse_url() -> Iterator[str]:
    """The address of a lighthouse that answers."""
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    yield f"http://127.0.0.1:{parse_url(server.address())[1]}"
    server.shutdown()


@pytest.fixture
def recorded(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> RunDir:
    """Group 1 was lost with its node, has come back, and both have trained to the end.

    Its lighthouse has ended. Another program may have the port now, and is not asked.
    """
    monkeypatch.setattr("launcher.lighthouse.registry.connection_problem", lambda url: "Connection refused")
    run = Outputs(tmp_path).run_for_array(5183502)
    shutil.copytree(unpacked("node-down"), run.path)
    return run


@pytest.fixture
def lost(recorded: RunDir) -> RunDir:
    """The same run while group 1 is lost."""
    lines = recorded.events(1).read_text().splitlines(keepends=True)
    end = next(number for number, line in enumerate(lines) if '"exit"' in line)
    recorded.events(1).write_text("".join(lines[:end]))

    log = recorded.path / "lighthouse.log"
    text = log.read_text()
    is_back = text.index("Quorum! Quorum { quorum_id: 3,")
    log.write_text(text[: text.rindex("\n", 0, is_back) + 1])
    return recorded
