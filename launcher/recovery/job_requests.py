"""Rebuild the sbatch flags of an existing job, and test whether Slurm could still run it on other nodes.

The input is the output of ``scontrol show job``, so it includes changes made with ``scontrol update``.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from launcher.common import job_script
from launcher.slurm import Slurm

#: Fields of ``scontrol show job``, and the sbatch flags that set them.
SBATCH_FLAG_BY_FIELD = {
    "JobName": "--job-name",
    "Partition": "--partition",
    "Account": "--account",
    "QOS": "--qos",
    "TimeLimit": "--time",
    "TimeMin": "--time-min",
    "Deadline": "--deadline",
    "Reservation": "--reservation",
    "ReqNodeList": "--nodelist",
    "Features": "--constraint",
    "Prefer": "--prefer",
    "Licenses": "--licenses",
    "Network": "--network",
    "Switches": "--switches",
    "SegmentSize": "--segment",
    "MinTmpDiskNode": "--tmp",
    "Comment": "--comment",
    "WCKey": "--wckey",
    "Nice": "--nice",
    "MailUser": "--mail-user",
    "MailType": "--mail-type",
}
#: Fields that have the value 0 unless the job requests them.
ZERO_BY_DEFAULT = ("SegmentSize", "MinTmpDiskNode")
#: Fields that restrict a job to certain nodes, which sinfo's partitions do not reveal.
PLACEMENT_FIELDS = ("Reservation", "ReqNodeList", "Features")
#: Values of the field ``Exclusive``, and the flags that set them.
EXCLUSIVE_FLAGS = {
    "NODE": "--exclusive",
    "USER": "--exclusive=user",
    "MCS": "--exclusive=mcs",
    "TOPO": "--exclusive=topo",
}
#: Sets of flags that request the same thing in different ways, so that one of them overrides all others.
ALTERNATIVE_FLAGS = (
    {"--mem", "--mem-per-cpu", "--mem-per-gpu"},
    {"--cpus-per-task", "--cpus-per-gpu"},
    {"--gres", "--gpus-per-node"},
)


def sbatch_flags(job: Mapping[str, str]) -> list[str]:
    """Return the sbatch flags for a job's current requests, except for its node count and excluded nodes.

    The last flag is always ``--gpus-per-node``, with an empty value if the job has no GPUs per node.
    """
    flags = [f"{flag}={job[field]}" for field, flag in SBATCH_FLAG_BY_FIELD.items() if _is_requested(job, field)]
    return [*flags, *_sharing_flags(job), *_cpu_flags(job), *_memory_flags(job), *_gres_flags(job)]


def _is_requested(job: Mapping[str, str], field: str) -> bool:
    """Return True if a field has a value other than Slurm's placeholders. An asterisk marks a default WCKey."""
    value = job.get(field, "N/A")
    return value != "N/A" and not value.startswith("*") and not (value == "0" and field in ZERO_BY_DEFAULT)


def _sharing_flags(job: Mapping[str, str]) -> list[str]:
    """Return the flag that decides whether the job shares its nodes, if it has one.

    Slurm 26.05 has the field ``Exclusive``, and prints ``OverSubscribe=NO`` for ordinary jobs. In earlier versions,
    that value stands for ``--exclusive``.
    """
    sharing = job.get("OverSubscribe", "")
    exclusive = job.get("Exclusive", "NODE" if sharing == "NO" else sharing)
    if exclusive in EXCLUSIVE_FLAGS:
        return [EXCLUSIVE_FLAGS[exclusive]]
    return ["--oversubscribe"] if sharing == "YES" else []


def _cpu_flags(job: Mapping[str, str]) -> list[str]:
    """Return the flag for the job's CPUs per GPU or per task, if it has one."""
    if match := re.search(r"gpu[:=](\d+)", job.get("CpusPerTres", "")):
        return [f"--cpus-per-gpu={match[1]}"]
    cpus = job.get("CPUs/Task", "1")
    return [] if cpus == "1" else [f"--cpus-per-task={cpus}"]  # An explicit 1 would also restrict srun.


def _memory_flags(job: Mapping[str, str]) -> list[str]:
    """Return the flag for the job's memory per GPU, CPU or node. sbatch accepts only one of them."""
    if match := re.search(r"gpu[:=](\d+)", job.get("MemPerTres", "")):
        return [f"--mem-per-gpu={match[1]}"]
    if "MinMemoryCPU" in job:
        return [f"--mem-per-cpu={job['MinMemoryCPU']}"]
    return [f"--mem={job['MinMemoryNode']}"] if "MinMemoryNode" in job else []


def _gres_flags(job: Mapping[str, str]) -> list[str]:
    """Return the flags for the job's GPUs and other generic resources."""
    # Depending on the Slurm version, an entry is "gres:gpu:8", "gres/gpu:8" or "gres/gpu=8".
    per_job, per_node = (
        [re.sub("^gres[:/]", "", entry).replace("=", ":") for entry in job.get(field, "").split(",") if entry]
        for field in ("TresPerJob", "TresPerNode")
    )
    flags = [f"--gpus={entry.removeprefix('gpu:')}" for entry in per_job if entry.startswith("gpu:")]
    if others := [entry for entry in per_node if not entry.startswith("gpu:")]:
        flags.append(f"--gres={','.join(others)}")
    gpus = [entry.removeprefix("gpu:") for entry in per_node if entry.startswith("gpu:")]
    return [*flags, f"--gpus-per-node={gpus[-1] if gpus else ''}"]


def with_current_requests(flags: Sequence[str], job: Mapping[str, str], defaults: str) -> list[str]:
    """Return the ``flags`` with which a job was submitted, overridden by the job's current requests.

    Args:
        defaults: Text that mentions the flags which apply in addition to ``flags``, such as the job script. A
            reservation, node list or constraint that was removed from the job is cleared there too.
    """
    submitted = {flag.partition("=")[0]: flag.partition("=")[2] for flag in flags}
    job = dict(job)
    if job.get("Partition") in submitted.get("--partition", "").split(","):
        job.pop("Partition", None)  # A running job shows only the partition in which it started.

    current = sbatch_flags(job)
    for field in PLACEMENT_FIELDS:
        flag = SBATCH_FLAG_BY_FIELD[field]
        if field not in job and (flag in submitted or flag in defaults):
            current.append(f"{flag}=")

    overridden = {flag.partition("=")[0] for flag in current}
    overridden = overridden.union(*(names for names in ALTERNATIVE_FLAGS if names & overridden))
    kept = [flag for flag in flags if "=" not in flag or job_script.without_flags([flag], overridden)]
    return [*kept, *current]


def allows_placement(slurm: Slurm, job: Mapping[str, str], flag: str) -> bool:
    """Return True unless a job's reservation, node list or constraint conflicts with an additional sbatch flag.

    Only a job with such a restriction is tested, with ``sbatch --test-only``. Any rejection counts as a conflict.
    Raises BlindError if Slurm is unreachable.
    """
    if not any(field in job for field in PLACEMENT_FIELDS):
        return True
    return slurm.accepts([*sbatch_flags(job), f"--nodes={job.get('NumNodes', '1')}", flag])


def allows_exclusion(slurm: Slurm, task: str, nodes: Collection[str]) -> bool:
    """Query whether a task's reservation, node list or constraint leaves it enough nodes if it excludes ``nodes``.

    ``scontrol update`` accepts an exclusion that leaves no node, and the task then waits forever.
    """
    return allows_placement(slurm, slurm.job_fields(task), f"--exclude={','.join(sorted(nodes))}")
