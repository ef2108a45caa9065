"""`launcher gpu-check`: test the code that requires GPUs, with two replica groups that divide one node's GPUs.

Each check runs in its own process with a time limit, so a failure or hang does not affect the others. The code that
the ranks run is in `launcher.train.gpu_workloads`.

Running the checks:

- `catalog.py`: lists the checks and their time limits
- `check_job.py`: starts the checks on this machine or as a Slurm job
- `suite.py`: runs the checks in order, and writes the report
- `check_process.py`: runs one check in a subprocess
- `check_context.py`: defines the options and helpers that each check receives
- `machine.py`: detects the GPUs, and divides them between the groups

The checks:

- `exchange_checks.py`: stresses NCCL between the groups, and records whether overlap passed
- `training_checks.py`: injects failures into runs of the trainers
- `model_checks.py`: measures memory use, reproducibility and other kinds of parallelism
- `script_checks.py`: supervises plain torchrun scripts
- `health_report.py`: reports the node's health

Their helpers:

- `rank_pool.py`: calls a function in all ranks, without a run
- `observed_run.py`: starts a local run, and waits for its events
- `script_progress.py`: reads the progress of a plain torchrun script
"""
