"""Submit replica groups with a submitit executor, from the repository root and after `launcher lighthouse up --detach`.

The program prints the run's name, for `launcher monitor` and `launcher cancel`. It has these limits:

- ``job.result()`` raises, because the job script replaces submitit's process.
- The run exists only once its first task has started.
- A group on a silent node waits for Slurm's requeue, because a task with a new job ID would not find its function.
"""

import os
import sys

import submitit

REPLICAS = 2


def replica_group(index: int) -> None:
    """Become the job script, so that the launcher receives Slurm's signals instead of submitit."""
    os.execvp("bash", ["bash", "llama3.1-8b-pretraining-torchft.sh"])  # noqa: S606


if __name__ == "__main__":
    os.environ["TFT_REPLACEMENTS"] = "off"  # submitit finds the function by job ID.
    executor = submitit.SlurmExecutor(folder="outputs/submitit", python=f"exec {sys.executable}")
    executor.update_parameters(
        time=60,
        gpus_per_node=8,
        exclusive=True,
        mem="0",
        use_srun=False,
        array_parallelism=REPLICAS,
        additional_parameters={"requeue": True, "signal": "B:USR2@600"},
    )
    jobs = executor.map_array(replica_group, range(REPLICAS))
    print(f"tft-{jobs[0].job_id.partition('_')[0]}")
