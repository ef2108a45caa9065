"""A late replica group drops out of an exchange over NCCL."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY
from tests.support.stalled_run import stalled_run


@pytest.mark.gpu
@pytest.mark.timeout(900)
@pytest.mark.parametrize("overlap", ["off", "on"])
def test_late_group_drops_out_and_all_groups_keep_their_nccl_transport_and_overlap_setting(
    gpus: dict[str, str], tmp_path: Path, overlap: str
) -> None:
    strays = tmp_path / "strays"
    env = {**gpus, "SIMULATED_GPU": "late", "CUDA_VISIBLE_DEVICES": "0,1,2,3", "SIMULATED_GPU_STRAYS": str(strays)}
    with stalled_run(tmp_path, env, "--device=cuda", f"--overlap={overlap}") as run:
        run.check_drop_out("data", 1, 1)
        run.check_drop_out("exchange", 0, 0)

        for replica in (0, 1):
            latest = run.events(replica, "network")[-1]
            assert (latest.get("transport"), latest.get("overlap")) == ("nccl", "taken" if overlap == "on" else "off")
    assert not strays.exists(), "a thread used another rank's GPU"


@pytest.mark.gpu
@pytest.mark.timeout(900)
def test_gpu_counts_as_waiting_for_peers_during_gradient_transfer_but_not_when_computing_or_idle(
    gpus: dict[str, str],
) -> None:
    output = subprocess.check_output([sys.executable, "-m", "tests.gpu.waiting"], cwd=REPOSITORY, env=gpus, text=True)
    assert json.loads(output.splitlines()[-1]) == {"computing": False, "transferring": True, "idle": False}
