"""Find the run that an array task belongs to.

`launcher submit` creates the run itself. After a plain sbatch, the first task to start creates it. A run is named
after its array's job ID, and a task of another array joins it with TFT_RUN (``settings.run``).
"""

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
from launcher.config.stored_settings import manifest_fields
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

#: The variables in which Slurm reports a job's requests, by setting.
SLURM_REQUESTS = {"account": "SLURM_JOB_ACCOUNT", "partition": "SLURM_JOB_PARTITION", "qos": "SLURM_JOB_QOS"}
#: Interval between searches for a lighthouse.
POLL_INTERVAL_SECONDS = 1.0
#: Packages whose versions the manifest records, if installed. A script may not need torchtitan.
RECORDED_PACKAGES = ("torch", "torchft-nightly", "torchtitan")

LighthouseRef = tuple[str, LighthouseDir | None]
"""The URL and directory of a run's lighthouse, or ``("", None)`` if the run needs none."""


def join_run(
    env: Mapping[str, str],
    slurm: Slurm,
    check_setup: Callable[[Settings], PreflightResult],
    script: Sequence[str] = (),
) -> TaskContext:
    """Join the run that this array task belongs to, creating it if necessary, and return the task's context.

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
    _check_gpu_slices(settings)

    run = Outputs(settings.outputs).run_for_task(settings.run, array)
    preserve_run_files(run)  # This restores the manifest if a purge of old files has deleted it.
    if not exists_in_listing(run.manifest_path):
        if has_trained(run):
            raise UsageError(
                f"{run.manifest_path} was deleted, and no checkpoint has a copy. A running replica group restores it "
                "within a minute: restart this task then, or submit a new run if no group is left"
            )
        _create_run(_settings_for_new_run(settings, env, script, len(nodes)), run, env, slurm, check_setup)
    manifest = run.manifest()

    joins_by_name = bool(settings.run)
    if joins_by_name and run.has_ended() and not slurm.is_run_job(run, array):
        raise UsageError(_ended_run_message(manifest))
    # A lighthouse serves one run at a time. If this run has ended, the task exits, and another run may need it.
    if manifest.uses_torchft and not run.has_ended():
        _claim_lighthouse(run, manifest, slurm)

    if settings.spare_nodes:  # The spare nodes idle until a node fails.
        nodes = nodes[: manifest.nodes_per_group]
    if reason := _mismatch_reason(manifest, replica, len(nodes), settings.local_world_size):
        if slurm.is_run_job(run, array):  # The guardian monitors this task and must not restart it.
            _record_rejection(run, replica, reason)
        raise UsageError(reason)

    if joins_by_name:
        slurm.adopt(run, array)  # The array becomes one of the run's jobs.
    return TaskContext(
        settings=settings,
        run=_relative_to_cwd(run),
        manifest=manifest,
        replica=replica,
        nodes=nodes,
        task_id=f"{array}_{replica}",
        slurm=slurm,
    )


def _check_gpu_slices(settings: Settings) -> None:
    needs_several_gpus = settings.device == "cuda" and settings.local_world_size > 1
    if needs_several_gpus and gpus.count_mig_slices():
        raise UsageError(
            f"this task has GPU slices (MIG) for {settings.local_world_size} ranks, but CUDA exposes only one slice "
            "per process; submit with --gpus-per-node=1 or --method=ddp"
        )


def _ended_run_message(manifest: Manifest) -> str:
    advice = f"run `{LAUNCHER} submit --resume {manifest.run}` to continue from its checkpoint"
    if manifest.kind.is_user_code:
        advice = "submit your script again"
    return f"TFT_RUN names {manifest.run}, which has ended: unset TFT_RUN, and {advice}"


def _relative_to_cwd(run: RunDir) -> RunDir:
    """Make the run's path relative if possible, so that the task survives renaming the working directory."""
    cwd = Path.cwd()
    return RunDir(run.path.relative_to(cwd)) if run.path.is_relative_to(cwd) else run


def job_node_names(env: Mapping[str, str], slurm: Slurm) -> tuple[str, ...]:
    """Return the job's node names. The batch script runs on the first node."""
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
    """Return why a group with ``ranks`` ranks per node cannot join the run, or an empty string if it can."""
    is_additional_group = replica >= manifest.group_size
    if is_additional_group and not manifest.can_grow:
        return (
            f"{manifest.run} cannot add replica {replica}: its data is split among the {manifest.group_size} "
            "replica groups that it started with"
        )

    run_nodes = manifest.nodes_per_group
    run_ranks = manifest.ranks_per_node
    node_count_fits = manifest.min_nodes <= nodes <= run_nodes
    if not node_count_fits or ranks != run_ranks:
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


def _settings_for_new_run(settings: Settings, env: Mapping[str, str], script: Sequence[str], nodes: int) -> Settings:
    """Complete the settings with what sbatch's arguments determine: the script, and the number and size of groups."""
    count = int(env["SLURM_ARRAY_TASK_COUNT"])
    first = int(env["SLURM_ARRAY_TASK_MIN"])
    last = int(env["SLURM_ARRAY_TASK_MAX"])
    if (first, last) != (0, count - 1):
        raise UsageError(
            f"the array's indices run from {first} to {last} in {count} tasks, but must be 0 to N-1; "
            f"submit with --array=0-{count - 1} (or set TFT_RUN to join an existing run)"
        )

    update: dict[str, object] = {"script": ""}
    if script:
        update = {"script": script[0], "flags": list(script[1:])}
    if "nodes_per_replica" not in settings.model_fields_set:
        update["nodes_per_replica"] = nodes
    # A user's command in a single task runs without torchft, unless a lighthouse is configured.
    is_without_torchft = settings.kind.has_own_environment and count == 1 and not settings.lighthouse
    update["replicas"] = 0 if is_without_torchft else count  # 0 selects `RunKind.PLAIN_COMMAND`.
    return settings.model_copy(update=update)


def _create_run(
    settings: Settings,
    run: RunDir,
    env: Mapping[str, str],
    slurm: Slurm,
    check_setup: Callable[[Settings], PreflightResult],
) -> None:
    """Do the work of `launcher submit` after a plain sbatch. Several tasks may do this concurrently."""
    if profile := env.get("TFT_PROFILE"):
        log_error(
            f"warning: TFT_PROFILE={profile} does not apply to a plain sbatch. Use `{LAUNCHER} submit`, whose "
            "--dry-run prints the profile as variables and sbatch flags"
        )
    preflight = check_setup(settings)
    lighthouse: LighthouseRef = ("", None)
    if settings.uses_torchft:
        login_node = env.get("SLURM_SUBMIT_HOST")
        fallback_url = format_url(login_node, settings.lighthouse_port) if login_node else ""
        url, folder = wait_for_lighthouse(settings, fallback_url)
        folder.claim(run.array_job_id, preflight.method, slurm)
        lighthouse = (url, folder)
    write_manifest(settings, preflight, run, lighthouse, env.get("SLURM_JOB_USER", ""), _job_requests(env, slurm))
    for line in (*preflight.log_lines, *unused_settings.inapplicable_setting_warnings(settings, settings.kind)):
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
    log_once = cache(log_line)
    log_error_once = cache(log_error)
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
    lighthouse_name = folder.path.name if folder else ""
    has_secret = bool(folder and folder.ensure_secret())
    config = None if settings.kind.is_user_code else settings.config
    script_args = tuple(settings.flags) if settings.kind.is_user_code else ()
    uploads_checkpoints = settings.storage and training.saves
    storage = f"{settings.storage}/{run.name}" if uploads_checkpoints else ""

    manifest = Manifest(
        **training.plan_fields(),
        **manifest_fields(settings, job_requests or {}),
        run=run.name,
        array_job_id=run.array_job_id,
        folder=str(run.path),
        submitted_by=user,
        created=time.time(),
        # Training:
        config="" if config is None else str(config),
        settings=training.file_values,
        extra_args=training.flags,
        script=settings.script,
        script_args=script_args,
        python=settings.python,
        sums="tree",  # This marks the format, and is unrelated to the setting `sums`.
        versions=_package_versions(training.flags),
        # Resources:
        group_size=settings.num_array_tasks,  # This is torchtitan's name for the number of groups.
        ranks_per_group=settings.local_world_size * settings.nodes_per_replica,
        nodes_per_group=settings.nodes_per_replica,
        fewest_nodes=settings.min_nodes,
        replacements=settings.replacements == "on",
        lighthouse=url,
        lighthouse_name=lighthouse_name,
        has_secret=has_secret,
        storage=storage,
    )
    run.create(manifest, config)


def _package_versions(flags: Sequence[str]) -> dict[str, str]:
    """Return the versions of torch, torchft and torchtitan with which the run trains."""
    versions = {}
    for name in RECORDED_PACKAGES:
        if version := installed_version(name):
            versions[name] = version
    if recipes.is_recipe(flags):  # A recipe uses a separate installation of torchtitan 0.4.
        versions["torchtitan"] = recipes.titan4_version()
    return versions
