"""A shell whose `python` has a CUDA wheel of torch, and runs it on the stub libraries."""

from __future__ import annotations

import pytest

from tests.cuda.libraries import build_stubs
from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace, workspace

__all__ = ["workspace"]

ENVIRONMENTS = {"locked": REPOSITORY / ".env-cuda", "latest": REPOSITORY / ".env-recipes"}


@pytest.fixture(scope="session", params=ENVIRONMENTS)
def shell(request: pytest.FixtureRequest, workspace: Workspace, tmp_path_factory: pytest.TempPathFactory) -> Workspace:
    environment = ENVIRONMENTS[request.param]
    if not environment.is_dir():
        pytest.fail(f"{environment} does not exist: run `make test-cuda`", pytrace=False)

    variables = {
        "PATH": f"{environment}/bin:{workspace.env['PATH']}",
        "TFT_ENV": str(environment),
        "CUDA_VISIBLE_DEVICES": "0,1,2,3",
        "GLOO_SOCKET_IFNAME": "lo",
        "OMP_NUM_THREADS": "1",
    }
    return workspace.with_env(variables | build_stubs(environment, tmp_path_factory.mktemp("stubs")))
