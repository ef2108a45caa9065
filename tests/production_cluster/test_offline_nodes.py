"""The manual's answer for W&B on compute nodes without internet access."""

from __future__ import annotations

import json
import re

import pytest

from tests.production_cluster.cluster import StartCluster, count_lines
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

STEPS = 20
#: A W&B server on the login node's loopback address, where the compute nodes find only a closed port.
SERVER = """
import json, time
from pathlib import Path
from launcher.common.files import write_atomic
from tests.support.wandb_server import WandbServer

with WandbServer() as server:
    write_atomic(Path.home() / "wandb.env", "".join(f"export {k}={v}\\n" for k, v in server.environment.items()))
    while True:
        runs = [{"type": run.job_type, "rows": run.rows} for run in [*server.runs.values()]]
        write_atomic(Path.home() / "received.json", json.dumps(runs))
        time.sleep(0.5)
"""


@pytest.mark.release
def test_login_node_sends_the_curves_and_later_the_runs_of_the_groups(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.put("server.py", SERVER)
    cluster.run("PYTHONPATH=. python ~/server.py >~/server.log 2>&1 &")
    eventually((cluster.home / "received.json").exists, 60, "the server starts")

    def logged_values(job_type: str, metric: str) -> list[int]:
        """Count the metric's values in each W&B run that has rows. A failed connection leaves an empty run."""
        runs = json.loads((cluster.home / "received.json").read_text())
        return [sum(metric in row for row in run["rows"]) for run in runs if run["type"] == job_type and run["rows"]]

    cluster.run("echo source ~/wandb.env >>~/.profile")
    cluster.run("launcher lighthouse up --detach")
    job = cluster.run(f"sbatch --parsable --array=0-1 {JOB_SCRIPT} --training.steps {STEPS}").split()[-1]
    run = cluster.outputs.run_for_array(int(job))
    cluster.wait_for_state(job, "COMPLETED", 300)
    eventually(lambda: logged_values("controller", "tft/loss") == [STEPS], 60, "the whole loss curve arrives")
    assert logged_values("replica", "loss_metrics/global_avg_loss") == []

    log = run.path / f"{run.name}_0.out"
    assert count_lines("W&B cannot be reached", log)
    (command,) = re.findall("W&B: upload with `(.*)`", log.read_text())
    cluster.run(command)
    eventually(lambda: logged_values("replica", "loss_metrics/global_avg_loss") == [STEPS] * 2, 60, "both are uploaded")
