"""Sends metrics to W&B and Prometheus (``docs/programs.md``), and alerts."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from launcher.common.files import exists_in_listing
from launcher.common.system import background_thread
from launcher.lighthouse.guardian_process import guardian_log_path
from launcher.monitor.diagnosis.findings import Finding, warning
from launcher.monitor.display.follow import PublishCallback
from launcher.monitor.exporters.event_commands import AlertHook
from launcher.monitor.exporters.prometheus import PrometheusExporter
from launcher.monitor.exporters.wandb_sender import WandbSender
from launcher.monitor.state.incidents import Incident
from launcher.monitor.state.run_state import RunState
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.wandb_run import ALERT_COOLDOWN_SECONDS, is_enabled

#: Seconds for which an alert about a loss waits for its cause, if Slurm is asked for it.
CAUSE_TIMEOUT_SECONDS = 15.0
#: Seconds between two looks at the files of a run for its alerts.
POLL_INTERVAL_SECONDS = 2.0
#: Seconds for the last look.
FINAL_POLL_TIMEOUT_SECONDS = 15.0


@contextlib.contextmanager
def open_exporters(
    run: RunDir,
    prometheus: str,
    echo: Callable[[str], object],
    *,
    is_guardian: bool = False,
    cause_timeout: float = CAUSE_TIMEOUT_SECONDS,
) -> Iterator[PublishCallback]:
    """Send what a monitor sees of a run that has started. ``prometheus`` is where to serve the metrics, as
    ``[ADDRESS:]PORT``; empty: nowhere. ``echo`` gets the problems. An alert about a loss waits so many seconds
    (``patience``) for its cause."""
    with contextlib.ExitStack() as stack:
        served = stack.enter_context(contextlib.closing(PrometheusExporter(prometheus))) if prometheus else None
        # The key of who only watches would bring the alerts to that person, and to nobody else.
        # Under `wandb agent`, the client would ignore the monitor's run ID and write to the run of the sweep.
        is_sent = is_enabled(os.environ) and not run.other_owner and not os.environ.get("WANDB_SWEEP_ID")
        sender = stack.enter_context(contextlib.closing(WandbSender(run, echo))) if is_sent else None
        on_alert = stack.enter_context(contextlib.closing(AlertHook(run))) if is_guardian else None
        known: set[str] = set()

        def publish(state: RunState, findings: Sequence[Finding]) -> None:
            nonlocal known
            current = {alert.key: alert for alert in collect_alerts(state, findings, cause_timeout)}
            new = [alert for key, alert in current.items() if key not in known]
            known = set(current)

            if on_alert is not None:
                on_alert.start(new)
            if served is not None:
                served.publish(state, findings)
            if sender is not None:
                sender.publish(state, findings, new)

        yield publish


@contextlib.contextmanager
def export_in_background(run: RunDir) -> Iterator[None]:
    """Meanwhile, send the alerts and W&B metrics of a run, unless it has a guardian. Slurm is not asked. The first
    alerts are about what has ended the start before this one."""
    with Watcher.for_run(run) as watcher, open_exporters(run, "", print, is_guardian=True, cause_timeout=0) as send:

        def look(*, is_last: bool) -> None:
            watcher.poll(final=is_last)
            if not exists_in_listing(guardian_log_path(run)):
                send(watcher.state, watcher.findings())

        def watch(over: threading.Event) -> None:
            while not over.wait(POLL_INTERVAL_SECONDS):
                look(is_last=False)
            look(is_last=True)

        look(is_last=False)
        with background_thread(watch, FINAL_POLL_TIMEOUT_SECONDS):
            yield


def collect_alerts(
    state: RunState, findings: Sequence[Finding], cause_timeout: float = CAUSE_TIMEOUT_SECONDS
) -> list[Finding]:
    """What a person wants to know at once: what was lost lately, and what is wrong."""
    losses = [
        warning(
            kind=incident.kind, replica=incident.replica, message=f"{incident.name_with_nodes} is lost: {incident.why}"
        )
        for incident in state.recent_incidents
        if _should_alert(incident, cause_timeout)
    ]
    return [*losses, *findings]


def _should_alert(incident: Incident, patience: float) -> bool:
    """Whether a loss is news that goes on, and its cause is known, or will not become known."""
    age = time.time() - incident.opened_at
    if incident.recovered_at is not None or incident.is_planned or age >= ALERT_COOLDOWN_SECONDS:
        return False
    return bool(incident.evidence) or age > patience
