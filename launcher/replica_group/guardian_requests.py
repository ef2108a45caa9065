"""Handle the requests that the guardian sends to a launcher when it replaces a task (`recovery/replacements.py`)."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from launcher.common.errors import KitError
from launcher.lighthouse import LighthouseDir
from launcher.node.task_context import TaskContext
from launcher.settings import without_job_variables
from launcher.slurm import Slurm

#: Fields of ``scontrol show job``, and the sbatch flags that set them.
SBATCH_FLAG_BY_FIELD = {
    "JobName": "--job-name",
    "Partition": "--partition",
    "Account": "--account",
    "QOS": "--qos",
    "TimeLimit": "--time",
    "Reservation": "--reservation",
    "Features": "--constraint",
    "Licenses": "--licenses",
    "Comment": "--comment",
    "WCKey": "--wckey",
    "Nice": "--nice",
    "MinMemoryNode": "--mem",
    "MinMemoryCPU": "--mem-per-cpu",
}
#: Values of the field ``OverSubscribe``, and the flags that set them.
OVERSUBSCRIBE_FLAGS = {
    "NO": "--exclusive",
    "YES": "--oversubscribe",
    "USER": "--exclusive=user",
    "MCS": "--exclusive=mcs",
}


def ping(context: TaskContext, request: Mapping[str, Any]) -> bool:
    """Return whether this node can reach the lighthouse. It may have lost its network but not the file system."""
    _, problem = LighthouseDir.for_run(context.run, context.manifest).locate(context.manifest.lighthouse)
    return not problem


def resubmit(context: TaskContext, request: Mapping[str, Any]) -> dict[str, str]:
    """Submit a copy of this Slurm task for the requested replica group, and return ``{"error": message or ""}``.

    A run that was submitted with plain ``sbatch`` has no record of its flags and environment, and the environment may
    contain secrets that must not be written to disk. Only a running task can reproduce both.
    """
    try:
        _submit_copy(context, int(request["replica"]), [str(node) for node in request["exclude"]])
    except (KitError, OSError) as error:
        return {"error": str(error)}
    return {"error": ""}


def _submit_copy(context: TaskContext, replica: int, exclude: list[str]) -> None:
    """Submit a copy of this task that runs replica group ``replica`` and avoids the nodes in ``exclude``.

    The copy has this task's job script, environment and main sbatch flags (see `sbatch_flags`), but requests the run's
    full node count per group. Raises KitError if this task was submitted with ``--nodelist``. A failed submission also
    raises an error.
    """
    job = context.slurm.job_fields(context.task_id)
    flags = [*sbatch_flags(job), f"--nodes={context.manifest.nodes_per_group}", f"--array={replica}", "--export=ALL"]
    if exclude:
        flags.append(f"--exclude={','.join(exclude)}")
    arguments = [context.manifest.script, *context.manifest.script_args] if context.manifest.script else []

    slurm = Slurm(
        env={**without_job_variables(os.environ), "TFT_RUN": context.run.name},
        folder=os.environ.get("SLURM_SUBMIT_DIR"),
    )
    with tempfile.TemporaryDirectory(prefix="tft-job-") as directory:
        # Use Slurm's copy of the job script, because the original may have been edited since.
        script = Path(directory, Path(job.get("Command", "job.sh").split()[0]).name)
        script.write_text(context.slurm.batch_script(context.task_id), encoding="utf-8")
        slurm.submit_to_run(context.run, flags, str(script), arguments)


def sbatch_flags(job: Mapping[str, str]) -> list[str]:
    """Rebuild a job's main sbatch flags, except for its node count, or raise `KitError` if it used ``--nodelist``.

    ``job`` holds the fields of ``scontrol show job``. The last flag is always ``--gpus-per-node``, with an empty value
    if the job has no GPUs per node.
    """
    if nodes := job.get("ReqNodeList"):
        raise KitError(f"the run is restricted to {nodes} (--nodelist)")

    # Slurm marks a default WCKey with an asterisk.
    flags = [f"{flag}={job[field]}" for field, flag in SBATCH_FLAG_BY_FIELD.items() if job.get(field, "*")[0] != "*"]
    if sharing := OVERSUBSCRIBE_FLAGS.get(job.get("OverSubscribe", "")):
        flags.append(sharing)
    if job.get("CPUs/Task", "1") != "1":  # an explicit 1 would also restrict srun
        flags.append(f"--cpus-per-task={job['CPUs/Task']}")
    if match := re.search(r"gpu[:=](\d+)", job.get("MemPerTres", "")):
        flags.append(f"--mem-per-gpu={match[1]}")

    # Depending on the Slurm version, an entry is "gres:gpu:8", "gres/gpu:8" or "gres/gpu=8".
    resources = [re.sub("^gres[:/]", "", entry).replace("=", ":") for entry in job.get("TresPerNode", "").split(",")]
    gpus = [entry.removeprefix("gpu:") for entry in resources if entry.startswith("gpu:")]
    if others := [entry for entry in resources if entry and not entry.startswith("gpu:")]:
        flags.append(f"--gres={','.join(others)}")
    return [*flags, f"--gpus-per-node={gpus[-1] if gpus else ''}"]


#: Handlers by the field ``do`` of a request.
HANDLERS = {"ping": ping, "resubmit": resubmit}
