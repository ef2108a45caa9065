"""`launcher dashboard`: create a Weights & Biases workspace with charts for one run or all runs of a project."""

from __future__ import annotations

import contextlib
import os
from collections.abc import Sequence
from typing import Any, NamedTuple
from unittest import mock

from launcher.common.errors import KitError, UsageError
from launcher.config.recipes import is_recipe
from launcher.monitor.exporters.wandb_rows import CUSTOM_PREFIX, STEP_AXIS, TOKEN_AXIS
from launcher.preflight.monitoring_records import find_predecessors
from launcher.preflight.saved_run import SavedRun
from launcher.run.directory import Outputs
from launcher.run.manifest import successor_tag
from launcher.run.wandb_access import PROJECT_VARIABLES, project_variables
from launcher.run.wandb_run import project_name as default_project
from launcher.run.wandb_run import sanitize_wandb_env


class Chart(NamedTuple):
    """A W&B line plot, which is stacked if it has several metrics. Those that start with ``tft/`` are the monitor's."""

    title: str
    y: Sequence[str]
    x: str = "WallTime"
    """The monitor's "Step" counts rows, so only the metrics of the replica groups may use that axis."""
    y_pattern: str | None = None
    """A regular expression that selects metrics whose names are not known yet."""


#: Maximum number of W&B runs in one chart.
MAX_RUNS_PER_CHART = 100
STEP_PHASES = ("compute", "exchange", "wait", "read", "save", "other")


def select_charts(run: SavedRun | None) -> dict[str, list[Chart]]:
    """Return the charts for which the run can have data, by section. Without a run, return all charts."""
    is_user_code = run is not None and run.manifest.kind.is_user_code
    speed = Chart("Total tokens per second", ["tft/tokens_per_second"])
    if is_user_code:  # It reports no tokens.
        speed = Chart("Steps per second", ["tft/steps_per_second"])
    sections = {
        "Health": [
            Chart("Replica groups in the quorum", ["tft/quorum_members"]),
            speed,
            Chart("Loss of the run", ["tft/loss"], x=STEP_AXIS),
            Chart("Current problems (see `launcher status`)", ["tft/findings"]),
            Chart("Failures", ["tft/incidents"]),
            Chart("Goodput", ["tft/goodput"]),
        ]
    }
    if is_user_code:
        return sections

    sections["Training"] = [
        Chart("Loss by tokens", ["tft/loss"], x=TOKEN_AXIS),
        Chart("Gradient norm", ["tft/grad_norm"], x=STEP_AXIS),
        Chart("Learning rate", ["tft/lr"], x=STEP_AXIS),
        Chart("Time remaining (s)", ["tft/seconds_left"]),
    ]
    if _may_use(run, "validation.enable"):
        sections["Training"].append(Chart("Validation loss", ["tft/validation_loss"], x=STEP_AXIS))
    if _may_use(run, "experimental.custom_import"):
        sections["Training"].append(Chart("Custom metrics", [], x=STEP_AXIS, y_pattern=f"^{CUSTOM_PREFIX}.*"))
    sections["Replica groups"] = [
        Chart("Loss", ["loss_metrics/global_avg_loss"], x="Step"),
        Chart("Step time (s)", [f"tft/step_seconds_{phase}" for phase in STEP_PHASES]),
        Chart("MFU (%)", ["mfu(%)"], x="Step"),
        Chart("Memory (GiB)", ["memory/max_reserved(GiB)"], x="Step"),
    ]
    return sections


def _may_use(run: SavedRun | None, field: str) -> bool:
    """Return False if the run is known to leave a config field unset. A recipe sets its fields in code."""
    return run is None or is_recipe(run.manifest.extra_args) or bool(run.value(field))


def create_dashboard(run: str, entity: str, project: str, outputs: Outputs) -> str:
    """Save a new W&B workspace for one run (all if ``run`` is empty), and return its URL.

    This changes the ``WANDB_`` environment variables.
    """
    name = f"tft-{run}" if run.isdecimal() else run
    found = _find_run(outputs, run)
    saved = found if run else None
    if found and found.manifest.wandb and (run or not project_variables(os.environ)):
        for variable in PROJECT_VARIABLES:  # If the run did not set one, it used W&B's default.
            os.environ.pop(variable, None)
        os.environ |= project_variables(found.manifest.wandb)
    sanitize_wandb_env()

    try:
        import wandb

        entity = entity or os.getenv("WANDB_TEAM") or os.getenv("WANDB_ENTITY") or _query_default_entity()
        workspace = build_workspace(saved.name if saved else name, entity, project or default_project(), saved)
    except ModuleNotFoundError as error:
        raise KitError(f"{error.name} is not installed; run `pip install wandb wandb-workspaces`") from error

    # Works around: before 0.5, wandb-workspaces drops the path of the app's URL in `url` and in the link it prints.
    try:
        with mock.patch.object(wandb, "termlog"):
            workspace.save()
    except Exception as error:  # Raised by W&B or by its HTTP library.
        raise KitError(f"could not save the W&B workspace for {entity}: {error}") from error
    return (
        f"{wandb.setup().settings.app_url.rstrip('/')}/{entity}/{workspace.project}?{workspace.url.partition('?')[2]}"
    )


def _query_default_entity() -> str:
    """Return the entity under which the client creates a run if none is specified."""
    import wandb

    try:
        api = wandb.Api()
        entity: str | None = api.settings.get("entity") or api.default_entity
    except Exception as error:  # Raised by W&B or by its HTTP library.
        raise UsageError(f"could not query your default W&B entity ({error}); check WANDB_API_KEY") from error
    if not entity:
        raise UsageError("your W&B account has no default entity; pass --entity or set WANDB_ENTITY")
    return entity


def _find_run(outputs: Outputs, name: str) -> SavedRun | None:
    """Return the named run, or the latest one."""
    with contextlib.suppress(KitError, OSError):  # The run may be queued, or belong to another cluster.
        run = outputs.find(name)
        return SavedRun(run, run.manifest())
    return None


def build_workspace(run: str, entity: str, project: str, saved: SavedRun | None) -> Any:
    """Build an unsaved W&B workspace for a run with its predecessors and successors, or for all if ``run`` is empty."""
    import wandb_workspaces.reports.v2 as reports
    import wandb_workspaces.workspaces as workspaces

    sections = []
    for section, charts in select_charts(saved).items():
        panels = [
            reports.LinePlot(
                title=chart.title,
                x=chart.x,
                y=list(chart.y),
                metric_regex=chart.y_pattern,
                plot_type="stacked-area" if len(chart.y) > 1 else "line",
            )
            for chart in charts
        ]
        sections.append(workspaces.Section(name=section, is_open=True, panels=panels))

    filters = []
    if run:  # A tag identifies a run even if the user has set WANDB_RUN_GROUP.
        predecessors = find_predecessors(saved) if saved else []
        filters.append(workspaces.Tags().isin([*predecessors, run, successor_tag(run)]))
    # W&B draws only the first MAX_RUNS_PER_CHART, and the monitors' "controller" sorts before "replica".
    order = [
        workspaces.Ordering(workspaces.Metric("JobType"), ascending=True),
        workspaces.Ordering(workspaces.Metric("CreatedTimestamp"), ascending=False),
    ]

    return workspaces.Workspace(
        entity=entity,
        project=project,
        name=f"torchft {run}".strip(),
        sections=sections,
        settings=workspaces.WorkspaceSettings(max_runs=MAX_RUNS_PER_CHART),
        runset_settings=workspaces.RunsetSettings(filters=filters, order=order),
        auto_generate_panels=True,
    )
