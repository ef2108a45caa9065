"""`launcher dashboard`: create a Weights & Biases workspace with charts for one run or all runs of a project."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest import mock

from launcher.common.errors import KitError, UsageError
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import Outputs
from launcher.run.wandb_access import project_variables
from launcher.run.wandb_run import project_name as default_project
from launcher.run.wandb_run import sanitize_wandb_env


class Chart(NamedTuple):
    """A W&B line plot, which is stacked if it has several metrics. Those that start with ``tft/`` are the monitor's."""

    title: str
    y: Sequence[str]
    x: str = "WallTime"
    """The monitor's "Step" counts seconds, so only the metrics of the replica groups may use that axis."""


#: Maximum number of W&B runs in one chart.
MAX_RUNS_PER_CHART = 100
STEP_PHASES = ("compute", "exchange", "wait", "read", "save", "other")


def select_charts(*, is_user_code: bool, has_validation: bool) -> dict[str, list[Chart]]:
    """Return the charts for which such a run has data, by section."""
    speed = Chart("Total tokens per second", ["tft/tokens_per_second"])
    if is_user_code:  # It reports no tokens.
        speed = Chart("Steps per second", ["tft/steps_per_second"])
    sections = {
        "Health": [
            Chart("Replica groups in the quorum", ["tft/quorum_members"]),
            speed,
            Chart("Loss of the run", ["tft/loss"], x="tft/step"),
            Chart("Current problems (see `launcher status`)", ["tft/findings"]),
            Chart("Failures", ["tft/incidents"]),
            Chart("Goodput", ["tft/goodput"]),
        ]
    }
    if is_user_code:
        return sections

    sections["Training"] = [
        Chart("Loss", ["loss_metrics/global_avg_loss"], x="Step"),
        Chart("Gradient norm", ["grad_norm"], x="Step"),
        Chart("Time remaining (s)", ["tft/seconds_left"]),
    ]
    if has_validation:
        sections["Training"].append(Chart("Validation loss", ["validation_metrics/loss"], x="Step"))
    sections["Performance"] = [
        Chart("Step time (s)", [f"tft/step_seconds_{phase}" for phase in STEP_PHASES]),
        Chart("MFU (%)", ["mfu(%)"], x="Step"),
        Chart("Memory (GiB)", ["memory/max_reserved(GiB)"], x="Step"),
    ]
    return sections


def create_dashboard(run: str, entity: str, project: str, outputs: Outputs) -> str:
    """Save a new W&B workspace for one run (all if ``run`` is empty), and return its URL.

    This changes the ``WANDB_`` environment variables.
    """
    name = f"tft-{run}" if run.isdecimal() else run
    is_user_code = False
    has_validation = False
    if saved := _find_run(outputs, run):
        name = saved.name
        is_user_code = saved.manifest.kind.is_user_code
        has_validation = bool(saved.value("validation.enable"))
        os.environ |= project_variables(saved.manifest.wandb)

    sanitize_wandb_env()
    entity = entity or os.getenv("WANDB_TEAM") or os.getenv("WANDB_ENTITY") or ""
    if not entity:
        raise UsageError("no W&B entity for the workspace; pass --entity or set WANDB_ENTITY")

    try:
        import wandb

        workspace = build_workspace(
            name, entity, project or default_project(), is_user_code=is_user_code, has_validation=has_validation
        )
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


def _find_run(outputs: Outputs, name: str) -> SavedRun | None:
    if name:
        with contextlib.suppress(KitError, OSError):  # The run may be queued, or belong to another cluster.
            run = outputs.find(name)
            return SavedRun(run, run.manifest())
    return None


def build_workspace(
    run: str, entity: str, project: str, *, is_user_code: bool = False, has_validation: bool = False
) -> Any:
    """Build an unsaved W&B workspace for one run, or for all if ``run`` is empty."""
    import wandb_workspaces.reports.v2 as reports
    import wandb_workspaces.workspaces as workspaces

    sections = []
    for section, charts in select_charts(is_user_code=is_user_code, has_validation=has_validation).items():
        panels = [
            reports.LinePlot(
                title=chart.title, x=chart.x, y=list(chart.y), plot_type="stacked-area" if len(chart.y) > 1 else "line"
            )
            for chart in charts
        ]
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
