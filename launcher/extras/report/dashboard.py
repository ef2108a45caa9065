"""`launcher dashboard`: create a Weights & Biases workspace with charts for one run or all runs of a project."""

from __future__ import annotations

import contextlib
import os
from typing import Any, NamedTuple
from unittest import mock

from launcher.common.errors import KitError, UsageError
from launcher.run.directory import Outputs
from launcher.run.wandb_run import project_name as default_project
from launcher.run.wandb_run import sanitize_wandb_env


class Chart(NamedTuple):
    """The title and the x and y metrics of a W&B line plot. Metrics that start with ``tft/`` come from the monitor."""

    title: str
    y: str
    x: str = "Step"
    needs_trainer: bool = True
    """Whether only the built-in and torchtitan trainers provide the metric, and a user's own code does not."""


#: Maximum number of W&B runs in one chart.
MAX_RUNS_PER_CHART = 100
#: Panels by section.
CHARTS = {
    "Training": [
        Chart("Loss", "loss_metrics/global_avg_loss"),
        Chart("Validation loss", "validation_metrics/loss"),
        Chart("Tokens per second and GPU", "throughput(tps)"),
        Chart("MFU (%)", "mfu(%)"),
        Chart("Gradient norm", "grad_norm"),
        Chart("Memory (GiB)", "memory/max_reserved(GiB)"),
    ],
    # These also have data for a user's own code, and when the compute nodes cannot reach W&B.
    "Training, as sampled by the monitor": [
        Chart("Loss of the run", "tft/loss", "tft/step", needs_trainer=False),
        Chart("Steps per second", "tft/steps_per_second", "tft/step", needs_trainer=False),
        Chart("Validation loss of the run", "tft/validation_loss", "tft/step"),
        Chart("Tokens per second of the run", "tft/tokens_per_second", "tft/step"),
    ],
    "Step time breakdown (s)": [
        Chart("Computing", "tft/step_seconds_compute"),
        Chart("Exchanging gradients", "tft/step_seconds_exchange"),
        Chart("Waiting for other replica groups", "tft/step_seconds_wait"),
        Chart("Reading data", "tft/step_seconds_read"),
        Chart("Saving checkpoints", "tft/step_seconds_save"),
        Chart("Other", "tft/step_seconds_other"),
    ],
    "Failures and recoveries, over seconds since the start": [
        Chart("Replica groups in the quorum", "tft/quorum_members", needs_trainer=False),
        Chart("Goodput", "tft/goodput", needs_trainer=False),
        Chart("Failures", "tft/incidents", needs_trainer=False),
        Chart("Recoveries", "tft/recoveries", needs_trainer=False),
        Chart("Time to recover (s)", "tft/time_to_recover_s", needs_trainer=False),
        Chart("Step", "tft/step", needs_trainer=False),
        Chart("Time remaining (s)", "tft/seconds_left"),
        Chart("Failed commits", "tft/failed_commits", needs_trainer=False),
    ],
}


def create_dashboard(run: str, entity: str, project: str, outputs: Outputs) -> str:
    """Normalize the ``WANDB_`` variables, save a new workspace of charts on the W&B server, and return its URL.

    It shows the named run with one line per replica group or, if ``run`` is empty, all runs with one line each.
    Raises UsageError without a W&B entity, and KitError if wandb is missing or the workspace cannot be saved.
    """
    sanitize_wandb_env()
    entity = entity or os.getenv("WANDB_TEAM") or os.getenv("WANDB_ENTITY") or ""
    if not entity:
        raise UsageError("no W&B entity for the workspace; pass --entity or set WANDB_ENTITY")

    name, is_user_code = f"tft-{run}" if run.isdecimal() else run, False
    if run:
        with contextlib.suppress(KitError, OSError):  # The run may be queued, or belong to another cluster.
            manifest = outputs.find(run).manifest()
            name, is_user_code = manifest.run, manifest.kind.is_user_code
    try:
        import wandb

        workspace = build_workspace(name, entity, project or default_project(), is_user_code=is_user_code)
    except ModuleNotFoundError as error:
        raise KitError(f"{error.name} is not installed; run `pip install wandb wandb-workspaces`") from error

    # Works around: wandb-workspaces 0.4.13 drops the path of the app's URL, both in `url` and in the link it prints.
    try:
        with mock.patch.object(wandb, "termlog"):
            workspace.save()
    except Exception as error:  # Raised by W&B or by its HTTP library.
        raise KitError(f"could not save the W&B workspace for {entity}: {error}") from error
    return (
        f"{wandb.setup().settings.app_url.rstrip('/')}/{entity}/{workspace.project}?{workspace.url.partition('?')[2]}"
    )


def build_workspace(run: str, entity: str, project: str, *, is_user_code: bool = False) -> Any:
    """Return an unsaved W&B workspace for one run (all if ``run`` is empty), omitting trainer charts for user code."""
    import wandb_workspaces.reports.v2 as reports
    import wandb_workspaces.workspaces as workspaces

    sections = []
    for section, charts in CHARTS.items():
        shown = [chart for chart in charts if not (is_user_code and chart.needs_trainer)]
        if panels := [reports.LinePlot(title=chart.title, x=chart.x, y=[chart.y]) for chart in shown]:
            sections.append(workspaces.Section(name=section, is_open=True, panels=panels))

    # The tag identifies a run even if the user has set WANDB_RUN_GROUP.
    runs: dict[str, Any] = (
        {"filters": [workspaces.Tags().isin([run])]} if run else {"groupby": [workspaces.Metric("Group")]}
    )
    # W&B draws only the first MAX_RUNS_PER_CHART. Within one run the monitor starts first; among all runs the latest
    # matter.
    order = workspaces.Ordering(workspaces.Metric("CreatedTimestamp"), ascending=bool(run))

    return workspaces.Workspace(
        entity=entity,
        project=project,
        name=f"torchft {run}".strip(),
        sections=sections,
        settings=workspaces.WorkspaceSettings(max_runs=MAX_RUNS_PER_CHART),
        runset_settings=workspaces.RunsetSettings(**runs, order=[order]),
    )
