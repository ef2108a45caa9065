"""Find a task's run, or write the record of a new one after a plain sbatch. `plain_sbatch.py` completes that run."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from pathlib import Path

from launcher.common.errors import KitError, UsageError
from launcher.common.files import create_once, exists_in_listing
from launcher.common.logs import ignore_errors
from launcher.common.project_paths import SLURM_LOGS
from launcher.config.run_record import SUBMIT_TIME_VARIABLE, RunRecord
from launcher.config.settings import expand_home
from launcher.run.directory import Outputs, RunDir
from launcher.slurm.run_jobs import job_id


@dataclass(frozen=True, slots=True, kw_only=True)
class Task:
    """How the job script has started this task."""

    mode: str
    """``replica``, ``script`` or ``classic``."""
    words: Sequence[str]
    """The job script's arguments, unless they belong to a training script."""
    script: str
    env: Mapping[str, str]

    @property
    def shell_outputs(self) -> Outputs:
        return Outputs(Path(expand_home(self.env.get("TFT_OUTPUTS") or "outputs")))

    @property
    def submitted_at(self) -> float | None:
        text = self.env.get(SUBMIT_TIME_VARIABLE)
        return float(text) if text else None

    @property
    def joined_run(self) -> str:
        """The name of the run that the task joins, or "" if the run is named after its own job."""
        return "" if self.mode == "classic" else self.env.get("TFT_RUN", "")

    @property
    def own_run_name(self) -> str:
        return f"tft-{job_id(self.env) if self.mode == 'classic' else self.env['SLURM_ARRAY_JOB_ID']}"


def find_run(task: Task) -> RunDir | None:
    """Return the task's run, or None if the task is the first of a plain sbatch."""
    if task.joined_run:
        return _find_named_run(task.joined_run, task)
    name = task.own_run_name
    link = SLURM_LOGS / f"{name}.run"
    for path in (task.shell_outputs.torchft / name, *([link.readlink()] if exists_in_listing(link) else [])):
        run = RunDir(path)
        if exists_in_listing(path) and any(map(exists_in_listing, (run.record, run.manifest_path, run.checkpoints))):
            return run
    return None


def _find_named_run(name: str, task: Task) -> RunDir:
    with ignore_errors(UsageError):
        return task.shell_outputs.find(name)
    number = name.removeprefix("tft-")
    recorded = Outputs(Path("outputs")).of_active_job(int(number)) if number.isdecimal() else None
    return (recorded or task.shell_outputs).find(name)


def create_record(task: Task, new_record: Callable[[Task], RunRecord]) -> RunDir:
    """Create the run's directory and record. Several tasks may do this concurrently, and the first one wins."""
    try:
        record = new_record(task)
    except KitError:
        if run := find_run(task):  # `--resume NAME` may have selected the run that another task created.
            return run
        raise
    name = task.own_run_name
    run = RunDir(Outputs(record.settings.outputs).torchft / name)
    run.path.mkdir(parents=True, exist_ok=True)
    if not exists_in_listing(run.manifest_path):
        create_once(run.record, record.to_json(), mode=0o600)
    if run.path.parent != task.shell_outputs.torchft:  # Let later tasks and the shell's commands find the run.
        for folder in (SLURM_LOGS, task.shell_outputs.torchft / SLURM_LOGS.name):
            with ignore_errors(OSError):
                folder.mkdir(parents=True, exist_ok=True)
                (folder / f"{name}.run").symlink_to(run.path)
    return run
