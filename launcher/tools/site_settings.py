"""Rules for `launcher doctor` that find settings in a site's slurm.conf that weaken recovery."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from dataclasses import dataclass

#: A longer KillWait is reported. This is twice Slurm's default.
MAX_KILL_WAIT_SECONDS = 60
#: A longer requeue delay is reported. This is Slurm's default.
MAX_REQUEUE_DELAY_SECONDS = 120
#: The values of PrivateData that affect recovery, each with its consequence and workaround.
PRIVATE_DATA = {
    "jobs": (
        "other users' jobs are hidden, so a run does not grow into idle nodes, and teammates cannot see your tasks",
        "request a fixed number of nodes, and run the monitor as the user who submitted the run",
    ),
    "nodes": (
        (
            "node states are hidden, so a run cannot leave a drained node early or tell which nodes are free, and a "
            "requeued task avoids only its last faulty node"
        ),
        "ask the administrators for operator access, or exclude bad nodes with `sbatch_flags: --exclude=NODES`",
    ),
    "partitions": (
        "partitions may be hidden, so their time limits cannot be checked; replica groups still react to preemption",
        "set `partition` and `time_limit` explicitly",
    ),
}


@dataclass(frozen=True, slots=True)
class Weakness:
    """A slurm.conf setting that weakens failure recovery, with its consequence and a workaround."""

    setting: str
    consequence: str
    workaround: str


def find_weaknesses(config: Mapping[str, str]) -> Iterator[Weakness]:
    """Yield the known weaknesses in parsed `scontrol show config` output.

    A key that this Slurm version lacks is assumed to have its default value.
    """
    if config.get("JobRequeue", "").lower() in ("0", "no"):
        yield Weakness(
            "JobRequeue=0",
            "Slurm does not requeue a job after a node failure or preemption unless the job requests it",
            "add `#SBATCH --requeue` to your own job scripts or use `launcher run --requeue`; the launcher's job "
            "scripts already request it",
        )

    hidden = config.get("PrivateData", "").split(",")
    for value, (consequence, workaround) in PRIVATE_DATA.items():
        if value in hidden:
            yield Weakness(f"PrivateData={value}", consequence, workaround)

    kill_wait = re.match(r"\d+", config.get("KillWait", ""))
    if kill_wait and int(kill_wait[0]) > MAX_KILL_WAIT_SECONDS:
        yield Weakness(
            f"KillWait={kill_wait[0]}",
            "a process that ignores SIGTERM can keep a job that Slurm requeues, and its nodes, in COMPLETING for up "
            f"to {kill_wait[0]} s; the guardian can replace a replica group sooner, and a self-requeue by `launcher "
            "run` does not wait this long",
            "make your job script and its background processes exit on SIGTERM, or ask the administrators to lower it",
        )

    if "oomkillstep" in config.get("TaskPluginParam", "").lower():
        yield Weakness(
            "TaskPluginParam=OOMKillStep",
            "if a rank runs out of memory, Slurm kills its whole step, including the launcher that would restart it",
            "submit with `--oom-kill-step=0`, as an `#SBATCH` line or in `sbatch_flags`",
        )

    # Since Slurm 25.11, requeue_delay takes precedence over the credential lifetime.
    for key, option in (("SchedulerParameters", "requeue_delay"), ("AuthInfo", "cred_expire")):
        if delay := re.search(rf"\b{option}=(\d+)", config.get(key, "")):
            if int(delay[1]) > MAX_REQUEUE_DELAY_SECONDS:
                yield Weakness(
                    f"{key}={delay[0]}",
                    f"a requeued job waits {delay[1]} s before it can start, unless the launcher or its guardian is "
                    "still running and shortens the delay",
                    "if a job is pending with reason BeginTime, run `scontrol update JobId=JOB StartTime=now`",
                )
            break
