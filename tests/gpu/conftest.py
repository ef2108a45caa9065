"""A workspace for the runs on simulated GPUs."""

from __future__ import annotations

import pytest

from tests.support.workspace import Workspace, create_workspace


@pytest.fixture(scope="session")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    return create_workspace(tmp_path_factory.mktemp("clone"), wandb_isolation)
