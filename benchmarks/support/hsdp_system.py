"""The conventional baseline: torchtitan's plain HSDP in one job, which restarts from a checkpoint after any failure."""

from __future__ import annotations

import shlex

from benchmarks.support.command_systems import SKIP_REQUEUE_DELAY
from benchmarks.support.torchft_systems import RANKS, TITAN_TIMEOUT_FLAGS, Workload, signal_first_rank
from tests.production_cluster.cluster import Cluster

SAVE_EVERY = 5
JOB = f"""#!/bin/bash
#SBATCH --ntasks-per-node=1 --exclusive --mem=0 --requeue --open-mode=append
export TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1 WITHOUT_TORCHFT=1 STEP_SECONDS={{workload.step_seconds}}
srun torchrun --max_restarts=10 --nnodes={{workload.groups}} --nproc_per_node={RANKS} --rdzv_backend=c10d \\
    --rdzv_endpoint=$(scontrol show hostnames | head -n 1):29500 --rdzv_id=$SLURM_JOB_ID \\
    benchmarks/titan_on_cpu.py {{workload.titan_flags}} {TITAN_TIMEOUT_FLAGS} \\
    --parallelism.data_parallel_replicate_degree={{workload.groups}} \\
    --checkpoint.enable --checkpoint.interval={SAVE_EVERY}
"""


class HsdpJob:
    """A job with one model replica per node. torchrun restarts its ranks, and Slurm requeues it without a delay."""

    def __init__(self, cluster: Cluster, workload: Workload) -> None:
        self.cluster = cluster
        cluster.put("hsdp.sh", JOB.format(workload=workload))
        cluster.run(f"sbatch --nodes={workload.groups} --output=$HOME/job.log ~/hsdp.sh")
        cluster.run(f"bash -c {shlex.quote(SKIP_REQUEUE_DELAY)} >~/tuning.log 2>&1 &")

    def victim_node(self) -> str:
        return self.cluster.root("scontrol show hostnames $(squeue --noheader --states=RUNNING --format=%N)").split()[1]

    def signal_victim(self, number: int) -> None:
        signal_first_rank(self.cluster, self.victim_node(), number)
