"""A private workspace and a real Slurm sandbox for the end-to-end tests."""

from __future__ import annotations

import contextlib
import os
import re
import shutil
from collections.abc import Generator, Iterator
from pathlib import Path

import pytest

from launcher.tools.sandbox import Sandbox
from tests.support.privileges import (
    OTHER_USERS,
    SLURM,
    require,
)
from tests.support.slurm_training import PORT, running_lighthouse
from tests.support.workspace import Workspace, create_workspace

#: How many lines of each log the report of a failed test includes.
LOG_TAIL_LINES = 40


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(
    item: pytest.Item, call: pytest.CallInfo[None]
) -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the Slurm and run logs that were written during a failed test to its report."""
    report = yield
    if report.failed and call.when == "call":
        fixtures = getattr(item, "funcargs", {}).values()
        folders = {each.folder / "log" for each in fixtures if isinstance(each, Sandbox)}
        folders |= {each.outputs.torchft for each in fixtures if isinstance(each, Workspace)}
        report.sections += [(f"logs in {folder}", log_tails(folder, call.start)) for folder in sorted(folders)]
    return report


def log_tails(folder: Path, since: float) -> str:
    """Return the last lines of each log below ``folder`` that was modified after the time ``since``."""
    tails = []
    for path in sorted(folder.rglob("*")):
        if path.suffix in (".log", ".out", ".err") and path.parent.name != ".slurm":  # Run directories link to those.
            with contextlib.suppress(OSError):
                if path.stat().st_mtime >= since:
                    lines = path.read_text(errors="replace").splitlines()
                    tails += [f"==> {path.relative_to(folder)} <==", *lines[-LOG_TAIL_LINES:]]
    return "\n".join(tails)


@pytest.fixture(scope="session")
def sandbox() -> Iterator[Sandbox]:
    """A Slurm sandbox with five nodes. Tests must leave no job in its queue and no node down."""
    require(OTHER_USERS, SLURM)
    sandbox = Sandbox(Path(f"/run/tft-test-{os.getpid()}"))
    sandbox.up(5)
    yield sandbox
    sandbox.down()


@pytest.fixture(scope="module")
def cluster(workspace: Workspace, sandbox: Sandbox) -> Workspace:
    """The workspace, configured for the sandbox. Resumes any node that a failed test of another module left down."""
    slurm = sandbox.slurm()
    shutil.rmtree(workspace.outputs.nodes, ignore_errors=True)  # Forget the node failures that earlier tests injected.
    for node in slurm.nodes():
        if re.match("down|drain", node.state):
            slurm.set_node_state(node.name, "RESUME")
    return workspace.with_env(sandbox.environment())


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    return create_workspace(tmp_path_factory.mktemp("clone"), wandb_isolation)


@pytest.fixture
def shell(cluster: Workspace) -> Iterator[Workspace]:
    """A shell with a lighthouse, for runs that the job scripts start."""
    with running_lighthouse(cluster, PORT, TFT_MIN_STEP_SECONDS="0.3", TFT_EXTRA_ARGS="--training.steps 5000") as shell:
        yield shell
