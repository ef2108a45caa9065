"""Warn about what a resume keeps or drops, although its user may expect otherwise."""

from __future__ import annotations

import filecmp
import shlex
from collections.abc import Collection, Iterator, Mapping, Sequence
from pathlib import Path

from launcher.common.errors import LAUNCHER, HiddenJobsError, QueryError
from launcher.common.logs import ignore_errors
from launcher.common.secret_values import SecretHider
from launcher.config import flag_lists
from launcher.config.setting_layers import Layers
from launcher.config.settings import Settings, to_env_value
from launcher.config.stored_settings import (
    uninherited_profile,
)
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import RunDir
from launcher.run.run_secrets import COMMAND_FIELDS, read_secrets
from launcher.slurm.commands import Slurm
from launcher.tracking.published_status import read_current_status


def describe_kept_values(
    run: SavedRun, layers: Layers, ignored: Collection[str], new: Settings, restored: Sequence[str]
) -> Iterator[str]:
    """Name the values of the profile, the run file and the environment that the resume does not apply."""
    presets = layers.presets
    kept = [
        shlex.join(SecretHider([read_secrets(run.files)]).words(flag))
        for name, flag in flag_lists.flags_by_field(restored).items()
        if name not in flag_lists.flags_by_field(layers.user_flags)
    ]
    for name in sorted(ignored):
        is_preset = name in presets.model_fields_set and layers.command_line.values.get(name) is None
        if is_preset and name != "config":
            value = "…" if name in COMMAND_FIELDS else shlex.quote(to_env_value(getattr(new, name)))
            kept.append(SecretHider().shown(f"--{name.replace('_', '-')} {value}"))
        elif is_preset and presets.config.is_file() and not filecmp.cmp(presets.config, new.config, shallow=False):
            yield (
                f"the resume uses the config of {run.name}, although {presets.source_of(name)} names "
                f"{presets.config}, which differs: to use that file, pass it as an argument"
            )
    if kept:
        yield (
            f"{run.name} overrode its profile or environment with {' '.join(kept)}, and so does the resume. To change "
            "a value, pass it on the command line"
        )


def resume_warnings(run: SavedRun, settings: Settings, env: Mapping[str, str], *, is_own_run: bool) -> Iterator[str]:
    if warning := active_run_warning(run.files, Slurm(env=env)):
        yield warning
    if is_own_run and (warning := _other_outputs_warning(run, settings)):
        yield warning
    if settings.source_of("config") == "$TFT_CONFIG":
        yield (
            f"warning: TFT_CONFIG={settings.config} replaces the config of {run.name} ({run.manifest.config}). "
            "To keep the run's config, unset TFT_CONFIG"
        )


def dropped_setup_warnings(
    run: SavedRun, settings: Settings, resume: str, groups: int, *, is_job_script: bool
) -> Iterator[str]:
    """Warn if the resume lacks the old run's edited job script or its profile."""
    manifest = run.manifest
    profile_flags = ["--profile", manifest.profile] if manifest.profile else []
    if manifest.job_script and not is_job_script:
        size = [f"--array=0-{groups - 1}", f"--nodes={manifest.nodes_per_group}"]
        if manifest.is_conventional:
            size = size[1:]
        arguments = ["--resume", resume, *profile_flags]
        is_in_own_outputs = manifest.folder and not (run.files.other_owner or run.files.moved_from)
        if is_in_own_outputs and (outputs := Path(manifest.folder).parents[1]) != Path("outputs").absolute():
            arguments += ["--outputs", str(outputs)]
        command = shlex.join(["sbatch", *size, manifest.job_script, *arguments])
        yield (
            f"warning: {run.name} used the edited job script {manifest.job_script}, whose #SBATCH, module and export "
            f"lines this resume drops. To keep them, run `{command}` with your other arguments"
        )
    if manifest.profile and not uninherited_profile(settings):
        yield (
            f"warning: {run.name} used {manifest.profile}, but a resume inherits only some of its settings. To keep "
            f"all of them, add `{shlex.join(profile_flags)}`"
        )


def _other_outputs_warning(run: SavedRun, settings: Settings) -> str:
    """Warn if the resume would save on another disk by default, which may lack the space."""
    previous = run.files.reference.outputs
    if previous is None or "outputs" in settings.model_fields_set or previous.resolve() == settings.outputs.resolve():
        return ""
    return (
        f"warning: {run.name} saved in {previous}, but this run saves in {settings.outputs.absolute()}. To keep that "
        f"directory, add `--outputs {shlex.quote(str(previous))}`"
    )


def active_run_warning(run: RunDir, slurm: Slurm) -> str:
    """Return a warning if the run to resume still has active tasks."""
    if run.moved_from or run.finished.exists():  # The job ID of a downloaded or archived run may be another job's here.
        return ""
    with ignore_errors(QueryError):  # A local run can resume a Slurm run on a machine without Slurm.
        try:
            jobs = slurm.tasks(run)
        except HiddenJobsError:
            published = read_current_status(run)
            jobs = published.jobs if published else []
        if any(job.is_active and job.state != "COMPLETING" for job in jobs):
            stop = f"scancel {run.name}" if run.is_conventional_job else f"{LAUNCHER} cancel {run.cli_argument}"
            return (
                f"warning: {run.name} is still active and keeps its nodes, because --resume starts a separate run. "
                f"Unless you want both runs, stop the old one with `{stop}`"
            )
    return ""
