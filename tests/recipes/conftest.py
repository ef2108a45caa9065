"""torchtitan 0.5 replaces 0.2.2 in the whole process, so these tests run only if the command line names them."""

from __future__ import annotations

import os
from typing import Any

import pytest

from launcher.common.network import free_ports
from launcher.common.protocol.rank_settings import RankSettings
from tests.support.workspace import Workspace, create_workspace


@pytest.fixture(scope="session")
def titan() -> Any:
    (port,) = free_ports(1)
    os.environ.update(
        TFT_DEVICE="cpu", LOCAL_RANK="0", RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port)
    )

    from launcher.train import trainer

    trainer.load_torchtitan(RankSettings.from_env(), ["--model.name=module:recipe"])
    from launcher.train.extras import recipes

    return recipes


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    return create_workspace(tmp_path_factory.mktemp("clone"), wandb_isolation)
