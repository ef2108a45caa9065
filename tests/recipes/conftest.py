"""torchtitan 0.4 replaces 0.2.2 in the whole process, so these tests run in a separate environment."""

from __future__ import annotations

import os
import sys
from pathlib import Path
from typing import Any

import pytest

from launcher.common.protocol.rank_settings import RankSettings
from tests.support.workspace import Workspace, create_workspace

collect_ignore_glob = [] if Path(sys.prefix, "recipes").is_dir() else ["test_*.py"]


@pytest.fixture(scope="session")
def titan() -> Any:
    os.environ.update(
        TFT_DEVICE="cpu", LOCAL_RANK="0", RANK="0", WORLD_SIZE="1", MASTER_ADDR="127.0.0.1", MASTER_PORT="29871"
    )

    from launcher.train import trainer

    trainer.load_torchtitan(RankSettings.from_env(), ["--model.name=module:recipe"])
    from launcher.train.extras import titan4

    return titan4


@pytest.fixture(scope="module")
def workspace(tmp_path_factory: pytest.TempPathFactory, wandb_isolation: dict[str, str]) -> Workspace:
    return create_workspace(tmp_path_factory.mktemp("clone"), wandb_isolation)
