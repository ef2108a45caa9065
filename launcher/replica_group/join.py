"""Find the run that an array task belongs to. The first task of an array to start creates the run."""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Mapping, Sequence
from functools import cache
from pathlib import Path

from launcher.checkpoints.run_files import has_trained, preserve_run_files
from launcher.common.absorbed_errors import absorb
from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.common.events.event_types import ExitEvent
from launcher.common.events.launcher_log import log_error, log_line, record_event
from launcher.common.files import exists_in_listing
from launcher.common.project_paths import SCRIPT_JOB, TORCHTITAN_JOB
from launcher.common.protocol.exit_causes import ExitInfo, Next
from launcher.config import recipes
from launcher.config.setting_layers import read_task_settings
from launcher.config.settings import Settings
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.client import format_url, unreachable_message
from launcher.lighthouse.discovery import NoLighthouseError, discover_lighthouse
from launcher.node import gpus
from launcher.node.image_setup import installed_version
from launcher.node.task_context import TaskContext
from launcher.preflight import unused_settings
from launcher.preflight.checks import PreflightResult
from launcher.run.directory import Outputs, RunDir
from launcher.run.manifest import Manifest
from launcher.slurm.commands import Slurm

#: Settings that a run inherits when it continues from another run's checkpoint.
HARDWARE_SETTINGS = {"device", "gpus_per_node", "gpu_type", "partition"}
#: Settings that a run inherits from the user's own run, and the variables in which Slurm reports them to a job.
SLURM_REQUESTS = {"account": "SLURM_JOB_ACCOUNT", "partition": "SLURM_JOB_PARTITION", "qos": "SLURM_JOB_QOS"}
#: Interval between searches for a lighthouse.
POLL_INTERVAL_SECONDS = 1.0
#: Packages whose versions the manifest records, if installed. A script may not need torchtitan.
RECORDED_PACKAGES = ("torch", "torchft-nightly", "torchtitan")

LighthouseRef = tuple[str, LighthouseDir | None]
"""The URL and directory of a run's lighthouse, or ``("", None)`` if the run needs none."""


def join_run(
    env: Mapping[str, str], slurm: Slurm, check_setup: Callable[[Settings], PreflightResult], script: Sequence[str] = ()
) -> TaskContext:
    """Join the run that this array task belongs to, creating it if necessary, and return the task's context.

    If the run uses torchft, this also claims the lighthouse, which serves one run at a time, unless the run has ended.
    Creating a run includes the preflight checks and the wait for a lighthouse. With TFT_RUN, the task's array becomes
    one of that run's jobs. The returned context omits spare nodes.

    Args:
        check_setup: Runs the preflight checks if this task creates the run.
        script: The user's training script and its arguments, or empty to train with torchtitan.

    Raises:
        UsageError: This process is not an array task, or the task does not match the run.
    """
    settings = read_task_settings(env)
    if "SLURM_ARRAY_TASK_ID" not in env:
        job = f"{SCRIPT_JOB} my_train.py" if script else TORCHTITAN_JOB
        raise UsageError(
            f"not in a Slurm array: submit with `sbatch --array=0-3 {job}` for four replica groups. If you already did "
            "and use Apptainer, remove --cleanenv (APPTAINER_CLEANENV), which hides Slurm's variables"
        )
    array = int(env["SLURM_ARRAY_JOB_ID"])
    replica = int(env["SLURM_ARRAY_TASK_ID"])
    nodes = job_node_names(env, slurm)

    if settings.device == "cuda" and settings.local_world_size > 1 and gpus.count_mig_slices():
        raise UsageError(
            f"this task has GPU slices (MIG) for {settings.local_world_size} ranks, but CUDA exposes only one slice "
            "per process; submit with --gpus-per-node=1 or --method=ddp"
        )

    run = Outputs(settings.outputs).run_for_task(settings.run, array)
    preserve_run_files(run)
    if not exists_in_listing(run.manifest_path):
        if has_trained(run):
            raise UsageError(
                f"{run.manifest_path} was deleted, and no checkpoint has a copy. A running replica group restores it "
                "within a minute: restart this task then, or submit a new run if no group is left"
            )
        script_settings = {"script": script[0], "flags": list(script[1:])} if script else {"script": ""}
        size = {"nodes_per_replica": len(nodes)} if "nodes_per_replica" not in settings.model_fields_set else {}
        _create_run(settings.model_copy(update={**size, **script_settings}), run, env, slurm, check_setup)
    manifest = run.manifest()
    if settings.run and run.has_ended() and not slurm.is_run_job(run, array):
        raise UsageError(_ended_run_message(manifest))
    if manifest.uses_torchft and not run.has_ended():  # The task then exits, and another run may need the lighthouse.
        _claim_lighthouse(run, manifest, slurm)
    if settings.spare_nodes:
        nodes = nodes[: manifest.nodes_per_group]

    if reason := _mismatch_reason(manifest, replica, len(nodes), settings.local_world_size):
        if slurm.is_run_job(run, array):  # The guardian monitors this task and must not restart it.
            _record_rejection(run, replica, reason)
        raise UsageError(reason)

    if settings.run:
        slurm.adopt(run, array)
    return TaskContext(settings, _relative_to_cwd(run), manifest, replica, nodes, f"{array}_{replica}", slurm)


def _ended_run_message(manifest: Manifest) -> str:
    advice = f"run `{LAUNCHER} submit --resume {manifest.run}` to continue from its checkpoint"
    if manifest.kind.is_user_code:
        advice = "submit your script again"
    return f"TFT_RUN names {manifest.run}, which has ended: unset TFT_RUN, and {advice}"


def _relative_to_cwd(run: RunDir) -> RunDir:
    """Return ``run`` with its path relative to the working directory if it is inside it, otherwise unchanged.

    A relative path survives renaming the clone.
    """
    cwd = Path.cwd()
    return RunDir(run.path.relative_to(cwd)) if run.path.is_relative_to(cwd) else run


def job_node_names(env: Mapping[str, str], slurm: Slurm) -> tuple[str, ...]:
    """Return the job's node names, querying Slurm only if there are several, and falling back to this host's name.

    The batch script runs on the first node.
    """
    if int(env.get("SLURM_JOB_NUM_NODES") or "1") > 1:
        return tuple(slurm.hostnames(env["SLURM_JOB_NODELIST"]))
    return (env.get("SLURMD_NODENAME") or os.uname().nodename,)


def _claim_lighthouse(run: RunDir, manifest: Manifest, slurm: Slurm) -> None:
    """Claim the lighthouse even if it is unreachable, or raise `UsageError` if it still serves another run.

    An unreachable lighthouse is only logged, because it may be restarting. This waits for a previous run that is
    exiting.
    """
    lighthouse = LighthouseDir.for_run(run, manifest)
    url, problem = lighthouse.locate(manifest.lighthouse)
    if problem:
        log_error(f"{unreachable_message(url, problem)}. This replica group will wait for it")
    lighthouse.claim(run.array_job_id, manifest.method, slurm)


def _mismatch_reason(manifest: Manifest, replica: int, nodes: int, ranks: int) -> str:
    """Return why a group cannot join (the run cannot grow, or its node or rank count does not fit), or "" if it can.

    Only an additional group needs a run that can grow. ``nodes`` may be anywhere between the run's minimum and full
    node count, but ``ranks``, the ranks per node, must match exactly.
    """
    if replica >= manifest.group_size and not manifest.can_grow:
        return (
            f"{manifest.run} cannot add replica {replica}: its data is split among the {manifest.group_size} "
            "replica groups that it started with"
        )

    run_nodes = manifest.nodes_per_group
    run_ranks = manifest.ranks_per_node
    if not manifest.min_nodes <= nodes <= run_nodes or ranks != run_ranks:
        return (
            f"replica {replica} has {nodes} nodes of {ranks} ranks, but run {manifest.run} requires "
            f"{run_nodes} of {run_ranks}; run `export TFT_RANKS_PER_NODE={run_ranks}` (--exclusive gives a job all "
            f"GPUs of its nodes), and submit with --nodes={run_nodes} --gpus-per-node={run_ranks}"
        )
    return ""


def _record_rejection(run: RunDir, replica: int, reason: str) -> None:
    """Record a final ``exit`` event, so that the guardian does not restart the rejected task."""
    event = ExitEvent(code=2, reason=reason, next=Next.NEVER.value, may_pass=False, **ExitInfo().as_fields())
    record_event(run.events(replica), event, replica=replica)


# -- Run creation ----------------------------------------------------------------------------------


def _create_run(
    settings: Settings,
    run: RunDir,
    env: Mapping[str, str],
    slurm: Slurm,
    check_setup: Callable[[Settings], PreflightResult],
) -> None:
    """Create the run by checking the array and the setup, claiming a lighthouse if needed, and writing the manifest.

    This waits for the lighthouse to become available. The array's indices must be 0 to N-1. A user's command in a
    single task runs without torchft and needs no lighthouse, unless one is configured. Several tasks may create the run
    concurrently.
    """
    count = int(env["SLURM_ARRAY_TASK_COUNT"])
    first = int(env["SLURM_ARRAY_TASK_MIN"])
    last = int(env["SLURM_ARRAY_TASK_MAX"])
    if (first, last) != (0, count - 1):
        raise UsageError(
            f"the array's indices run from {first} to {last} in {count} tasks, but must be 0 to N-1; "
            f"submit with --array=0-{count - 1} (or set TFT_RUN to join an existing run)"
        )

    is_without_torchft = settings.kind.has_own_environment and count == 1 and not settings.lighthouse
    settings = settings.model_copy(update={"replicas": 0 if is_without_torchft else count})
    if profile := env.get("TFT_PROFILE"):
        log_error(
            f"warning: TFT_PROFILE={profile} does not apply to a plain sbatch. Use `{LAUNCHER} submit`, whose "
            "--dry-run prints the profile as variables and sbatch flags"
        )
    training = check_setup(settings)
    lighthouse: LighthouseRef = ("", None)
    if settings.uses_torchft:
        login = env.get("SLURM_SUBMIT_HOST")
        lighthouse = _, folder = wait_for_lighthouse(
            settings, format_url(login, settings.lighthouse_port) if login else ""
        )
        folder.claim(run.array_job_id, training.method, slurm)
    write_manifest(settings, training, run, lighthouse, env.get("SLURM_JOB_USER", ""), _job_requests(env, slurm))
    for line in (*training.log_lines, *unused_settings.inapplicable_setting_warnings(settings, settings.kind)):
        log_line(line)


def _job_requests(env: Mapping[str, str], slurm: Slurm) -> dict[str, str]:
    """Return this task's account, partition, QOS and time limit, which may come from the flags of a plain sbatch."""
    requests = {name: env[variable] for name, variable in SLURM_REQUESTS.items() if env.get(variable)}
    with absorb("query the time limit, which a resume would inherit", KitError):
        limit = slurm.job_fields(f"{env['SLURM_ARRAY_JOB_ID']}_{env['SLURM_ARRAY_TASK_ID']}").get("TimeLimit", "")
        if limit[:1].isdigit():  # The other values mean that no limit is set for the job.
            requests["time_limit"] = limit
    return requests


def wait_for_lighthouse(settings: Settings, fallback_url: str) -> tuple[str, LighthouseDir]:
    """Wait up to ``start_wait`` seconds for a lighthouse, and return its URL and directory.

    The lighthouse may start after this task. If none is configured or published, a plain torchft lighthouse is tried at
    ``fallback_url``. Raises `NoLighthouseError` after the timeout.
    """
    outputs = Outputs(settings.outputs)
    deadline = time.monotonic() + settings.start_wait
    log_once, log_error_once = cache(log_line), cache(log_error)
    while True:
        try:
            return discover_lighthouse(outputs, settings.lighthouse, log_once, fallback_url)
        except NoLighthouseError as error:
            if time.monotonic() >= deadline:
                raise
            log_error_once(f"{error}. This replica group will wait {settings.start_wait} s for it")
        time.sleep(POLL_INTERVAL_SECONDS)


def write_manifest(
    settings: Settings,
    training: PreflightResult,
    run: RunDir,
    lighthouse: LighthouseRef,
    user: str,
    job_requests: Mapping[str, str] | None = None,
) -> None:
    """Create the run directory and its manifest, unless one exists, and create the lighthouse's secret if needed."""
    url, folder = lighthouse
    requests = settings.model_dump(include={*SLURM_REQUESTS, "time_limit"}, exclude_defaults=True)
    manifest = Manifest(
        **training.plan_fields(),
        run=run.name,
        array_job_id=run.array_job_id,
        folder=str(run.path),
        submitted_by=user,
        created=time.time(),
        # Training:
        config="" if settings.kind.is_user_code else str(settings.config),
        settings=training.file_values,
        extra_args=training.flags,
        script=settings.script,
        script_args=tuple(settings.flags) if settings.kind.is_user_code else (),
        python=settings.python,
        trainer=settings.trainer,
        sums="tree",
        compare_every=settings.compare_every,
        versions=_package_versions(training.flags),
        # Resources:
        group_size=settings.num_array_tasks,
        ranks_per_group=settings.local_world_size * settings.nodes_per_replica,
        nodes_per_group=settings.nodes_per_replica,
        fewest_nodes=settings.min_nodes,
        hardware=settings.model_dump(include=HARDWARE_SETTINGS, exclude_unset=True),
        replacements=settings.replacements == "on",
        slurm_requests={**requests, **(job_requests or {})},
        lighthouse=url,
        lighthouse_name=folder.path.name if folder else "",
        has_secret=bool(folder and folder.ensure_secret()),
        # Checkpoints:
        after_checkpoint=settings.after_checkpoint,
        on_alert=settings.on_alert,
        storage=f"{settings.storage}/{run.name}" if settings.storage and training.saves else "",
        keep_every=settings.keep_every,
    )
    run.create(manifest, None if settings.kind.is_user_code else settings.config)


def _package_versions(flags: Sequence[str]) -> dict[str, str]:
    """Return the installed versions of torch, torchft and torchtitan.

    If ``flags`` select a recipe, the torchtitan version is that of the torchtitan 0.4 installation.
    """
    versions = {name: version for name in RECORDED_PACKAGES if (version := installed_version(name))}
    return versions | ({"torchtitan": recipes.titan4_version()} if recipes.is_recipe(flags) else {})
