"""The guardian sends an alert if a run trains without saving."""

from __future__ import annotations

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually


@pytest.mark.release
def test_unwritable_checkpoint_directory_raises_the_alert(start_cluster: StartCluster) -> None:
    cluster = start_cluster(1, trainer=True, accounting=False)
    flags = "--training.steps 5000 --checkpoint.enable --checkpoint.interval 5"
    settings = f"TFT_MIN_STEP_SECONDS=0.5 TFT_ON_ALERT='echo $ALERT >>~/alerts' TFT_EXTRA_ARGS='{flags}'"
    cluster.run(f"launcher lighthouse up --detach && {settings} sbatch --array=0 {JOB_SCRIPT}")
    checkpoints = cluster.outputs.run_for_array(1).checkpoints
    eventually(lambda: list_checkpoints(checkpoints), 180, "the first checkpoint")
    assert not count_lines("checkpoint_overdue", cluster.home / "alerts")

    checkpoints.chmod(0o555)

    eventually(lambda: count_lines("checkpoint_overdue", cluster.home / "alerts"), 120, "the alert", interval=1)
