"""Shells whose `python` has a CUDA wheel of torch, and runs it on the stub libraries."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.cuda.libraries import build_stubs
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace, create_workspace

ENVIRONMENTS = {"latest": REPOSITORY / ".env", "oldest": REPOSITORY / ".env-cuda"}


@pytest.fixture(scope="session", params=ENVIRONMENTS)
def environment(request: pytest.FixtureRequest) -> Path:
    path = ENVIRONMENTS[request.param]
    if not path.is_dir():
        pytest.fail(f"{path} does not exist: run `make test-cuda`", pytrace=False)
    return path


@pytest.fixture(scope="session")
def shell(environment: Path, workspace: Workspace, tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    """A shell with the real NCCL library."""
    stubs = build_stubs(environment, tmp_path_factory.mktemp("stubs"), has_real_nccl=True)
    return activate(environment, workspace).with_env(stubs)


@pytest.fixture(scope="session")
def lone_shell(environment: Path, workspace: Workspace, tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    """A shell with the stub NCCL, for a single process whose peers do not exist."""
    stubs = build_stubs(environment, tmp_path_factory.mktemp("stubs"), has_real_nccl=False)
    return activate(environment, workspace).with_env(stubs)


def activate(environment: Path, workspace: Workspace) -> Workspace:
    variables = {
        "PATH": f"{environment}/bin:{workspace.env['PATH']}",
        "TFT_ENV": str(environment),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
    }
    return workspace.with_env(variables)


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    return create_workspace(tmp_path_factory.mktemp("clone"), wandb_isolation)
