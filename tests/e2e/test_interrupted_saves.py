"""A sharded save is rolled back if one rank is killed before its shard, however the other rank exits."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace

JOB_SCRIPT = """
export MASTER_ADDR=127.0.0.1 MASTER_PORT=29517 WORLD_SIZE=2 GLOO_SOCKET_IFNAME=lo
RANK=0 LOCAL_RANK=0 python "$@" &
RANK=1 LOCAL_RANK=1 python "$@" && wait
"""


@pytest.mark.release
@pytest.mark.timeout(300)
@pytest.mark.parametrize("survivor", ["raises", "exits"])
def test_interrupted_sharded_save_resumes_both_ranks_from_previous_step(
    workspace: Workspace, tmp_path: Path, survivor: str
) -> None:
    (tmp_path / "job.sh").write_text(JOB_SCRIPT)
    script = str(REPOSITORY / "tests/trainers/overwrites_shards.py")

    log = Workspace(tmp_path, workspace.env).launcher("run", "bash", "job.sh", script, "0", "before", survivor)

    assert sorted(re.findall(r"rank (\d) resumed from step (\d+)", log)) == [("0", "10"), ("1", "10")], log
