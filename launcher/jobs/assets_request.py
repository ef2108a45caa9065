"""Choose the sbatch flags of `launcher assets --tasks`.

A profile and the ``SBATCH_`` variables describe training jobs. The tasks take from them what a site requires of every
job, but not the GPUs, memory or whole nodes.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping

from launcher.common.errors import UsageError
from launcher.config.settings import SBATCH_FLAGS, VARIABLES, Settings
from launcher.slurm import job_script

DEFAULT_FLAGS = ("--cpus-per-task=1", "--mem=2G", "--requeue", "--export=ALL")
INHERITED_FLAGS = (
    *("--partition", "--account", "--qos", "--time"),
    *("--reservation", "--constraint", "--exclude", "--wckey", "--comment"),
)
#: The command could not follow a job with these flags.
RESERVED_FLAGS = ("--array", "--job-name", "--output", "--error", "--wait", "--wrap", "--parsable", "--clusters")


def task_flags(settings: Settings, env: Mapping[str, str], own_flags: str) -> list[str]:
    """Merge the tasks' sbatch flags. An empty value in ``own_flags`` removes a flag."""
    configured = [
        *settings.sbatch_flags,
        *(f"{job_script.flag_of_variable(name)}={env[name]}" for name in _variables_without_setting(env)),
        *(f"{flag}={value}" for name, flag in SBATCH_FLAGS.items() if (value := getattr(settings, name))),
    ]
    inherited = [flag for flag in configured if _name(flag) in INHERITED_FLAGS]
    own = _parse_flags(own_flags)
    defaults = job_script.without_flags(DEFAULT_FLAGS, job_script.conflicting_flags(own, {}))
    by_name = {_name(flag): flag for flag in (*defaults, *inherited, *own)}
    if "--no-requeue" in by_name:
        del by_name["--requeue"]
    return [flag for flag in by_name.values() if not flag.endswith("=")]


def unused_requests(settings: Settings, env: Mapping[str, str]) -> list[str]:
    """Return the profile's sbatch flags and the variables that `task_flags` omits."""
    flags = [flag for flag in settings.sbatch_flags if _name(flag) not in INHERITED_FLAGS]
    variables = _variables_without_setting(env)
    return flags + [name for name in variables if job_script.flag_of_variable(name) not in INHERITED_FLAGS]


def _variables_without_setting(env: Mapping[str, str]) -> Iterable[str]:
    return (name for name in sorted(env) if name.startswith("SBATCH_") and env[name] and name not in VARIABLES.values())


def _parse_flags(text: str) -> list[str]:
    try:
        flags = shlex.split(text)
    except ValueError as error:
        raise UsageError(f"--sbatch-flags: {error}") from None
    for flag in flags:
        if not flag.startswith("--"):
            raise UsageError(f"--sbatch-flags: {flag} is not a long flag; write each flag as --name=value")
        if _name(flag) in RESERVED_FLAGS:
            raise UsageError(f"--sbatch-flags: remove {flag}, because the kit sets it or does not support it")
    return flags


def _name(flag: str) -> str:
    return flag.partition("=")[0]
