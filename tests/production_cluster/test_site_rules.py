"""A replacement requests what the user requested, whatever the site or an administrator has added to the job."""

from __future__ import annotations

import re
import shlex

import pytest

from tests.production_cluster.cluster import Cluster, StartCluster, count_lines
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

CHOOSES_PARTITION = """
if job.partition then
    slurm.log_user("this site chooses the partition for you")
    return slurm.ERROR
end
job.partition = "gpu"
"""
#: What the guardian calls to replace group 0, after checking that the task may exclude its node.
REPLACE = """
import os, sys
from pathlib import Path
from launcher.slurm.job_requests import allows_exclusion
from launcher.slurm.new_tasks import submit_replacements
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm

run, task, node = sys.argv[1:]
print("may exclude:", allows_exclusion(Slurm(), task, ["worker-1"]))
submit_replacements(RunDir(Path(run)), [0], os.environ, [node], on_idle_nodes=False)
"""
ENVIRONMENT = "export TFT_MIN_STEP_SECONDS=2 TFT_EXTRA_ARGS=--training.steps=5000"


def start_run(cluster: Cluster, program: str, flags: str) -> str:
    """Submit one replica group with ``flags``, and return its task once the run exists."""
    command = f"launcher submit --replicas 1 --sbatch-flags={shlex.quote(flags)}"
    if program == "sbatch":
        command = f"launcher lighthouse up --detach; sbatch --array=0 {flags} {JOB_SCRIPT}"
    cluster.run(f"{ENVIRONMENT}; {command}", timeout=240)
    (array,) = cluster.queue("%F")
    cluster.wait_for_state(array, "RUNNING")
    eventually(cluster.outputs.run_for_array(int(array)).manifest_path.exists, 180, "the run starts")
    return f"{array}_0"


def replace_task(cluster: Cluster, task: str) -> tuple[str, str]:
    """Submit a replacement while no guardian can cancel it, and return the running replacement and the output."""
    for process in cluster.processes("login-0"):
        process.suspend()
    array = task.partition("_")[0]
    arguments = f"outputs/torchft/tft-{array} {task} {cluster.job(task, '%N')}"
    output = cluster.run(f"{ENVIRONMENT}; python -c {shlex.quote(REPLACE)} {arguments}", on="login-1")
    (new,) = {*cluster.queue("%F")} - {array}
    cluster.wait_for_state(new, "RUNNING", 30)
    return f"{new}_0", output


def allocated_megabytes(cluster: Cluster, task: str) -> int:
    return int(re.search(r" Mem=(\d+)", cluster.root(f"scontrol --details show job {task}"))[1])


@pytest.mark.parametrize("program", ["submit", "sbatch"])
def test_replacement_starts_despite_site_plugin_preference_and_administrator_changes(
    start_cluster: StartCluster, program: str
) -> None:
    cluster = start_cluster(nodes=3, trainer=True, DefMemPerCPU=None, DefMemPerGPU=200)
    cluster.set_submit_plugin(CHOOSES_PARTITION)
    for node, features in zip(cluster.workers, ("h100,fast", "a100", "h100"), strict=True):
        cluster.root(f"scontrol update NodeName={node} AvailableFeatures={features} ActiveFeatures={features}")
    task = start_run(cluster, program, "--mem=2560M --constraint=h100 --prefer=fast --time=90 --qos=low")
    cluster.root(f"scontrol update JobId={task} TimeLimit=3-00:00:00 Nice=-100")

    new, output = replace_task(cluster, task)

    assert "may exclude: True" in output
    assert "this site chooses the partition for you" in output
    time_limit = "1:30:00" if program == "submit" else "1-00:00:00"  # Plain sbatch leaves no record of the limit.
    assert cluster.job(new, "%N %f %q %y %l") == f"worker-2 h100 low 0 {time_limit}"
    assert allocated_megabytes(cluster, new) == 2560


@pytest.mark.parametrize("program", ["submit", "sbatch"])
def test_replacement_keeps_all_memory_and_users_changes_despite_default_memory_per_gpu(
    start_cluster: StartCluster, program: str
) -> None:
    cluster = start_cluster(nodes=2, trainer=True, accounting=False, DefMemPerCPU=None, DefMemPerGPU=200)
    task = start_run(cluster, program, "--time=90" + " --gpus-per-node=8" * (program == "sbatch"))
    cluster.run(f"scontrol update JobId={task} TimeLimit=1:00:00 Comment=changed")

    new, _ = replace_task(cluster, task)

    assert allocated_megabytes(cluster, new) == allocated_megabytes(cluster, task) == 3000
    assert cluster.job(new, "%l %k") == "1:00:00 changed"


#: Saves two files every four steps. The first job blocks inside its second save.
BLOCKS_IN_SAVE = """
import os, time, torch
model = torch.nn.Linear(64, 64)
adam = torch.optim.Adam(model.parameters())
if os.path.exists("model.pt"):
    print("loaded steps", torch.load("model.pt")["step"], torch.load("optimizer.pt")["step"], flush=True)
    raise SystemExit

class Blocks:
    def __reduce__(self):
        print("inside the save", flush=True)
        time.sleep(1000)

for step in range(1, 9):
    model(torch.ones(64)).sum().backward()
    adam.step()
    if step % 4 == 0:
        torch.save({"model": model.state_dict(), "step": step}, "model.pt")
        torch.save({"optimizer": adam.state_dict(), "step": step, "last": step == 8 and Blocks()}, "optimizer.pt")
"""


@pytest.mark.parametrize(
    "prefix", ["exec", ""], ids=["the launcher cleans up", "Slurm kills the launcher together with the job script"]
)
def test_new_job_never_loads_two_steps_after_scancel_inside_save_on_another_node(
    start_cluster: StartCluster, prefix: str
) -> None:
    cluster = start_cluster(accounting=False, KillWait=30)
    cluster.put("blocks.py", BLOCKS_IN_SAVE)
    script = "#!/bin/bash\n#SBATCH --nodes=2 --exclusive --mem=0 --output=job.log\n"
    log = cluster.home / "job.log"
    job = cluster.sbatch(f"{script}{prefix} launcher run srun -N1 -n1 --nodelist=worker-1 python blocks.py\n")
    eventually(lambda: count_lines("^inside the save", log), 180, "the second save")

    cluster.run(f"scancel {job}")
    cluster.wait_for_state(job, "CANCELLED")

    output = cluster.run("cd; python blocks.py", code=None)
    assert re.search("(?m)^(EOFError|RuntimeError|OSError|_pickle.UnpicklingError)", output), output + log.read_text()
    assert not [*cluster.home.glob(".launcher-*")]
