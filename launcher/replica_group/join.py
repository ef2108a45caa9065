"""The run to which an array task belongs. The first task of an array begins one."""

from __future__ import annotations

import os
import time
from collections.abc import Mapping, Sequence
from functools import cache
from pathlib import Path

from launcher.common.errors import UsageError
from launcher.common.exit_causes import ExitInfo, Next
from launcher.common.files import exists_in_listing
from launcher.common.launcher_log import log_error, log_line, record_event
from launcher.common.project_paths import SCRIPT_JOB, TORCHTITAN_JOB
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.client import format_url, unreachable_message
from launcher.lighthouse.discovery import NoLighthouseError, discover_lighthouse
from launcher.node import gpus
from launcher.node.image_setup import installed_version
from launcher.node.task_context import TaskContext
from launcher.own_command import command_check
from launcher.preflight import checks, recipes, unused_settings
from launcher.preflight.checks import PreflightResult
from launcher.run import Manifest, Outputs, RunDir
from launcher.settings import Settings
from launcher.slurm import Slurm

#: Settings that a run takes over if it goes on from the checkpoint of another one.
HARDWARE_SETTINGS = {"device", "gpus_per_node", "gpu_type", "partition"}
#: Seconds between two looks for a lighthouse.
POLL_INTERVAL_SECONDS = 1.0
#: Packages whose versions a run remembers. A script may need no torchtitan.
RECORDED_PACKAGES = ("torch", "torchft-nightly", "torchtitan")

LighthouseRef = tuple[str, LighthouseDir | None]
"""URL and folder of the lighthouse of a run; ``("", None)``: it needs none."""


def join_run(env: Mapping[str, str], slurm: Slurm, script: Sequence[str] = ()) -> TaskContext:
    """Find the run that this task is to train in. The first task of an array begins one. ``script`` is a training
    script of the user's own and its arguments; empty: torchtitan trains."""
    site = Settings.from_task_env(env)
    if "SLURM_ARRAY_TASK_ID" not in env:
        job = f"{SCRIPT_JOB} my_train.py" if script else TORCHTITAN_JOB
        raise UsageError(
            f"not in a Slurm array: submit with `sbatch --array=0-3 {job}` for four replica groups. If you did so, and "
            "use Apptainer: it hides Slurm's variables, so leave out --cleanenv (APPTAINER_CLEANENV)"
        )
    array = int(env["SLURM_ARRAY_JOB_ID"])
    replica = int(env["SLURM_ARRAY_TASK_ID"])
    nodes = job_node_names(env, slurm)

    if site.device == "cuda" and site.local_world_size > 1 and gpus.count_mig_slices():
        raise UsageError(
            f"this task has slices of GPUs (MIG) for {site.local_world_size} ranks, and CUDA lets a process see only one: submit "
            "with --gpus-per-node=1, or with --method=ddp"
        )

    outputs = Outputs(site.outputs)
    run = outputs.find(site.run) if site.run else outputs.run_for_array(array)
    if not exists_in_listing(run.manifest_path):
        of_script = {"script": script[0], "flags": list(script[1:])} if script else {"script": ""}
        size = {"nodes_per_replica": len(nodes)} if "nodes_per_replica" not in site.model_fields_set else {}
        _create_run(site.model_copy(update={**size, **of_script}), run, env, slurm)
    manifest = run.manifest()
    if manifest.uses_torchft:
        _claim_lighthouse(run, manifest, slurm)
    if site.spare_nodes:
        nodes = nodes[: manifest.nodes_per_group]

    if why := _mismatch_reason(manifest, replica, len(nodes), site.local_world_size):
        if array in run.array_job_ids():  # the guardian sees this task, and must not start it again
            _record_rejection(run, replica, why)
        raise UsageError(why)

    if site.run:
        run.register_array(array)
    return TaskContext(site, _relative_to_cwd(run), manifest, replica, nodes, f"{array}_{replica}", slurm)


def _relative_to_cwd(run: RunDir) -> RunDir:
    """A run with paths from the folder of this process: they stay right if somebody renames the clone."""
    here = Path.cwd()
    return RunDir(run.path.relative_to(here)) if run.path.is_relative_to(here) else run


def job_node_names(env: Mapping[str, str], slurm: Slurm) -> tuple[str, ...]:
    """Names of the nodes of this job. A batch script runs on the first one."""
    if int(env.get("SLURM_JOB_NUM_NODES") or "1") > 1:
        return tuple(slurm.hostnames(env["SLURM_JOB_NODELIST"]))
    return (env.get("SLURMD_NODENAME") or os.uname().nodename,)


def _claim_lighthouse(run: RunDir, manifest: Manifest, slurm: Slurm) -> None:
    """Make the lighthouse of a run serve it."""
    lighthouse = LighthouseDir.for_run(run, manifest)
    url, problem = lighthouse.locate(manifest.lighthouse)
    if problem:
        log_error(
            f"{unreachable_message(url, problem)}. This replica group waits for it"
        )  # it may be about to start again
    lighthouse.claim(run.array_job_id, manifest.method, slurm)


def _mismatch_reason(manifest: Manifest, replica: int, nodes: int, ranks: int) -> str:
    """Why a run cannot have such a replica group, with so many ranks on each node; empty if it can."""
    if replica >= manifest.group_size and not manifest.can_grow:
        return (
            f"{manifest.run} cannot have a replica {replica}: the {manifest.group_size} replica groups "
            "that it started with share its data"
        )

    usual_nodes = manifest.nodes_per_group
    usual_ranks = manifest.ranks_per_node
    if not manifest.min_nodes <= nodes <= usual_nodes or ranks != usual_ranks:
        return (
            f"replica {replica} has {nodes} nodes of {ranks} ranks, and those of run {manifest.run} have "
            f"{usual_nodes} of {usual_ranks}: `export TFT_RANKS_PER_NODE={usual_ranks}` (--exclusive gives a job all "
            f"GPUs of its nodes), and submit with --nodes={usual_nodes} --gpus-per-node={usual_ranks}"
        )
    return ""


def _record_rejection(run: RunDir, replica: int, why: str) -> None:
    follows = {"next": Next.NEVER.value, "may_pass": False}
    record_event(run.events(replica), "exit", replica=replica, code=2, reason=why, **follows, **ExitInfo().as_fields())


# -- a new run -----------------------------------------------------------------------------------


def _create_run(site: Settings, run: RunDir, env: Mapping[str, str], slurm: Slurm) -> None:
    """Check everything, and write the manifest of the run. Several tasks may do so at the same time."""
    count = int(env["SLURM_ARRAY_TASK_COUNT"])
    first = int(env["SLURM_ARRAY_TASK_MIN"])
    last = int(env["SLURM_ARRAY_TASK_MAX"])
    if (first, last) != (0, count - 1):
        raise UsageError(
            f"the array's indices run from {first} to {last} in {count} tasks, and must be 0 to N-1: "
            f"submit with --array=0-{count - 1} (or set TFT_RUN to the run that they are to join)"
        )

    is_without_torchft = site.kind.has_own_environment and count == 1 and not site.lighthouse
    site = site.model_copy(update={"replicas": 0 if is_without_torchft else count})
    training = command_check.check_script(site) if site.kind.is_user_code else checks.check_training(site)
    meeting: LighthouseRef = ("", None)
    if site.uses_torchft:
        login = env.get("SLURM_SUBMIT_HOST")
        meeting = _, folder = wait_for_lighthouse(site, format_url(login, site.lighthouse_port) if login else "")
        folder.claim(run.array_job_id, training.method, slurm)
    write_manifest(site, training, run, meeting, env.get("SLURM_JOB_USER", ""))
    for line in (*training.messages, *unused_settings.warn_for_kind(site, site.kind)):
        log_line(line)


def wait_for_lighthouse(site: Settings, usual: str) -> tuple[str, LighthouseDir]:
    """URL and folder of the lighthouse for a run. It may start later than this task. If none is published, one of
    torchft is looked for at the ``usual`` URL."""
    outputs = Outputs(site.outputs)
    deadline = time.monotonic() + site.start_wait
    log_once, log_error_once = cache(log_line), cache(log_error)
    while True:
        try:
            return discover_lighthouse(outputs, site.lighthouse, log_once, usual)
        except NoLighthouseError as error:
            if time.monotonic() >= deadline:
                raise
            log_error_once(f"{error}. This replica group waits {site.start_wait} s for it")
        time.sleep(POLL_INTERVAL_SECONDS)


def write_manifest(site: Settings, training: PreflightResult, run: RunDir, meeting: LighthouseRef, user: str) -> None:
    """Write what is fixed for the whole life of a run."""
    url, folder = meeting
    manifest = Manifest(
        **training.plan_fields(),
        run=run.name,
        array_job_id=run.array_job_id,
        folder=str(run.path),
        submitted_by=user,
        created=time.time(),
        # What trains:
        config="" if site.kind.is_user_code else str(site.config),
        settings=training.file_values,
        extra_args=training.flags,
        script=site.script,
        script_args=tuple(site.flags) if site.kind.is_user_code else (),
        python=site.python,
        trainer=site.trainer,
        sums="tree",
        versions=_package_versions(training.flags),
        # On what:
        group_size=site.num_array_tasks,
        ranks_per_group=site.local_world_size * site.nodes_per_replica,
        nodes_per_group=site.nodes_per_replica,
        fewest_nodes=site.min_nodes,
        hardware=site.model_dump(include=HARDWARE_SETTINGS, exclude_unset=True),
        lighthouse=url,
        lighthouse_name=folder.path.name if folder else "",
        has_secret=bool(folder and folder.ensure_secret()),
        # Its checkpoints:
        after_checkpoint=site.after_checkpoint,
        on_alert=site.on_alert,
        storage=f"{site.storage}/{run.name}" if site.storage and training.saves else "",
        keep_every=site.keep_every,
    )
    run.create(manifest, None if site.kind.is_user_code else site.config)


def _package_versions(flags: Sequence[str]) -> dict[str, str]:
    """Versions of the packages that decide the result. ``flags`` are the trainer's."""
    found = {name: version for name in RECORDED_PACKAGES if (version := installed_version(name))}
    return found | ({"torchtitan": recipes.titan4_version()} if recipes.is_recipe(flags) else {})
