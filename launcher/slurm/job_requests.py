"""Rebuild the sbatch flags of an existing job, and test whether Slurm could still run it on other nodes.

The input is the output of ``scontrol show job``, so it includes changes made with ``scontrol update``. It also includes
the site's defaults, and values that only an administrator or a ``job_submit`` plugin may set. Flags that were recorded
at submission therefore remain the basis of a request, and are the fallback if Slurm rejects it.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Mapping, Sequence

from launcher.slurm import job_script
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import time_limit_minutes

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
#: Fields that hide a request: a satisfied preference replaces the constraint, and with ``DefMemPerGPU``, newer versions
#: of Slurm print that default in place of the job's memory.
HIDING_FIELDS = ("Features", "MinMemoryTRES")
MEMORY_FLAGS = ("--mem", "--mem-per-cpu", "--mem-per-gpu")
#: Values of the field ``Exclusive``, and the flags that set them.
EXCLUSIVE_FLAGS = {
    "NODE": "--exclusive",
    "USER": "--exclusive=user",
    "MCS": "--exclusive=mcs",
    "TOPO": "--exclusive=topo",
}


def sbatch_flags(job: Mapping[str, str]) -> list[str]:
    """Rebuild a job's sbatch flags, except for its node count and excluded nodes.

    The last flag is always ``--gpus-per-node``, with an empty value if the job has no GPUs per node.
    """
    return [*_scheduling_flags(job), *resource_flags(job)]


def _scheduling_flags(job: Mapping[str, str]) -> list[str]:
    """Rebuild the scheduling flags. A negative ``--nice`` would require an administrator."""
    # sbatch cannot parse the UTC offset that the launcher has scontrol print.
    job = {**job, "Deadline": re.sub(r"(?<=:\d\d)[+-]\d{4}$", "", job.get("Deadline", "N/A"))}
    flags = [f"{flag}={job[field]}" for field, flag in SBATCH_FLAG_BY_FIELD.items() if _is_requested(job, field)]
    return [_in_megabytes(flag) for flag in flags if not flag.startswith("--nice=-")]


def resource_flags(job: Mapping[str, str], script: str = "") -> list[str]:
    """Return the flags for a job's share of each node. ``script`` is the text of its job script, if known."""
    memory = map(_in_megabytes, _memory_flags(job, script))
    return [*_sharing_flags(job), *_cpu_flags(job), *memory, *_gres_flags(job)]


def _in_megabytes(flag: str) -> str:
    """Convert a size such as ``--mem=2.50G``, which scontrol prints and sbatch rejects."""
    match = re.fullmatch(r"(--mem|--mem-per-cpu|--tmp)=(\d+\.\d+)([MGTP])", flag)
    return f"{match[1]}={round(float(match[2]) * 1024 ** 'MGTP'.index(match[3]))}M" if match else flag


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
    if match := re.search(r"gpu[:=](\d+)", job.get("CpusPerTres", "")):
        return [f"--cpus-per-gpu={match[1]}"]
    cpus = job.get("CPUs/Task", "1")
    return [] if cpus == "1" else [f"--cpus-per-task={cpus}"]  # An explicit 1 would also restrict srun.


def _memory_flags(job: Mapping[str, str], script: str) -> list[str]:
    """Return the flag for the job's memory per CPU, node or GPU. sbatch accepts only one of them.

    ``MemPerTres`` shows the site's ``DefMemPerGPU`` even if the job requests its memory in another way.
    """
    if "MinMemoryCPU" in job:
        return [f"--mem-per-cpu={job['MinMemoryCPU']}"]
    per_gpu = re.search(r"gpu[:=](\d+)", job.get("MemPerTres", ""))
    if per_gpu and job.get("MinMemoryNode", "0") == "0" and not re.search(r"(?m)^#SBATCH.* --mem[= ]0", script):
        return [f"--mem-per-gpu={per_gpu[1]}"]
    return [f"--mem={job['MinMemoryNode']}"] if "MinMemoryNode" in job else []


def _gres_flags(job: Mapping[str, str]) -> list[str]:
    # Depending on the Slurm version, an entry is "gres:gpu:8", "gres/gpu:8" or "gres/gpu=8".
    per_job, per_task, per_node = (
        [re.sub("^gres[:/]", "", entry).replace("=", ":") for entry in job.get(field, "").split(",") if entry]
        for field in ("TresPerJob", "TresPerTask", "TresPerNode")
    )
    flags = [f"--gpus={entry.removeprefix('gpu:')}" for entry in per_job if entry.startswith("gpu:")]
    flags += [f"--gpus-per-task={entry.removeprefix('gpu:')}" for entry in per_task if entry.startswith("gpu:")]
    if others := [entry for entry in per_node if not entry.startswith("gpu:")]:
        flags.append(f"--gres={','.join(others)}")
    gpus = [entry.removeprefix("gpu:") for entry in per_node if entry.startswith("gpu:")]
    return [*flags, f"--gpus-per-node={gpus[-1] if gpus else ''}"]


def with_current_requests(flags: Sequence[str], job: Mapping[str, str], defaults: str) -> list[str]:
    """Override the submitted ``flags`` with the job's current requests.

    Args:
        defaults: Text that mentions the flags which apply in addition to ``flags``, such as the job script. A
            reservation, node list or constraint that was removed from the job is cleared there too.
    """
    submitted = {flag.partition("=")[0]: flag.partition("=")[2] for flag in flags}
    job = dict(job)
    if job.get("Partition") in submitted.get("--partition", "").split(","):
        job.pop("Partition", None)  # A running job shows only the partition in which it started.

    removed = [SBATCH_FLAG_BY_FIELD[field] for field in PLACEMENT_FIELDS if field not in job]
    preferred = submitted.get("--prefer") or _last_value("--prefer", defaults)
    if preferred and job.get("Features") == preferred:
        del job["Features"]  # A job that runs on preferred nodes shows the preference in place of its constraint.

    current = [*_scheduling_flags(job), *(f"{flag}=" for flag in removed if flag in submitted or flag in defaults)]
    return [*job_script.without_flags(flags, {flag.partition("=")[0] for flag in current}), *current]


def with_hidden_requests(flags: Sequence[str], command_line: str) -> list[str]:
    """Add the features and the memory that an sbatch command line requests."""
    values = {flag: _last_value(flag, command_line) for flag in ("--constraint", "--prefer", *MEMORY_FLAGS)}
    kept = job_script.without_flags(flags, MEMORY_FLAGS if any(map(values.get, MEMORY_FLAGS)) else ())
    return [*kept, *(f"{flag}={value}" for flag, value in values.items() if value)]


def _last_value(flag: str, text: str) -> str:
    values: list[str] = re.findall(rf"\s{flag}[= ](\S+)", re.sub(r"\s-C ?", " --constraint=", text))
    return values[-1].strip("'\"") if values else ""


def within_partition_limit(job: Mapping[str, str], max_time: str, *, has_own_limit: bool) -> dict[str, str]:
    """Remove an extension of the job's time limit beyond its partition's ``max_time``.

    Slurm accepts a copy of such a job, but never starts it. The field is omitted if the job's flags include their own
    limit, and is otherwise reduced to ``max_time``.
    """
    limit, maximum = (time_limit_minutes(text) for text in (job.get("TimeLimit", ""), max_time))
    if limit is None or maximum is None or limit <= maximum:
        return dict(job)
    others = {field: value for field, value in job.items() if field != "TimeLimit"}
    return others if has_own_limit else others | {"TimeLimit": max_time}


def allows_placement(slurm: Slurm, job: Mapping[str, str], flag: str) -> bool:
    """Query whether a job's placement restrictions allow an additional sbatch flag.

    If Slurm rejects the job even without ``flag``, the test is repeated without the partition and the time limit, which
    the site may have set.
    """
    if not any(field in job for field in PLACEMENT_FIELDS):
        return True
    flags = [*sbatch_flags(job), f"--nodes={job.get('NumNodes', '1')}"]
    if slurm.accepts([*flags, flag]):
        return True
    return not slurm.accepts(flags) and slurm.accepts(
        [*job_script.without_flags(flags, ["--partition", "--time"]), flag]
    )


def allows_exclusion(slurm: Slurm, task: str, nodes: Collection[str]) -> bool:
    """Query whether a task's placement restrictions allow it to exclude ``nodes``.

    ``scontrol update`` accepts an exclusion that leaves no node, and the task then waits forever.
    """
    return allows_placement(slurm, slurm.job_fields(task), f"--exclude={','.join(sorted(nodes))}")
