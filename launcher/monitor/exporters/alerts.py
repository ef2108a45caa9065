"""Sends metrics to W&B and Prometheus (``docs/programs.md``), and alerts."""

from __future__ import annotations

import contextlib
import os
import threading
import time
from collections.abc import Callable, Iterator, Sequence

from launcher.common.files import is_there
from launcher.common.system import beside
from launcher.lighthouse.guardian_process import log_of
from launcher.monitor.diagnosis.findings import Finding, warning
from launcher.monitor.display.follow import Publish
from launcher.monitor.exporters.event_commands import OnAlert
from launcher.monitor.exporters.prometheus import Prometheus
from launcher.monitor.exporters.wandb_sender import WandbSender
from launcher.monitor.state.incidents import Incident
from launcher.monitor.state.run_state import RunState
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.wandb_run import REPEAT_SECONDS, is_on

#: Seconds for which an alert about a loss waits for its cause, if Slurm is asked for it.
CAUSE_SECONDS = 15.0
#: Seconds between two looks at the files of a run for its alerts.
LOOK_EVERY = 2.0
#: Seconds for the last look.
LAST_SECONDS = 15.0


@contextlib.contextmanager
def exporters(
    run: RunDir,
    prometheus: str,
    echo: Callable[[str], object],
    *,
    is_guardian: bool = False,
    patience: float = CAUSE_SECONDS,
) -> Iterator[Publish]:
    """Send what a monitor sees of a run that has started. ``prometheus`` is where to serve the metrics, as
    ``[ADDRESS:]PORT``; empty: nowhere. ``echo`` gets the problems. An alert about a loss waits so many seconds
    (``patience``) for its cause."""
    with contextlib.ExitStack() as stack:
        served = stack.enter_context(contextlib.closing(Prometheus(prometheus))) if prometheus else None
        # The key of who only watches would bring the alerts to that person, and to nobody else.
        # Under `wandb agent`, the client would ignore the monitor's run ID and write to the run of the sweep.
        is_sent = is_on(os.environ) and not run.other_owner and not os.environ.get("WANDB_SWEEP_ID")
        sender = stack.enter_context(contextlib.closing(WandbSender(run, echo))) if is_sent else None
        on_alert = stack.enter_context(contextlib.closing(OnAlert(run))) if is_guardian else None
        known: set[str] = set()

        def publish(state: RunState, findings: Sequence[Finding]) -> None:
            nonlocal known
            current = {alert.key: alert for alert in alerts(state, findings, patience)}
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
def alerts_sent(run: RunDir) -> Iterator[None]:
    """Meanwhile, send the alerts and W&B metrics of a run, unless it has a guardian. Slurm is not asked. The first
    alerts are about what has ended the start before this one."""
    with Watcher.of_run(run) as watcher, exporters(run, "", print, is_guardian=True, patience=0) as send:

        def look(*, is_last: bool) -> None:
            watcher.look(final=is_last)
            if not is_there(log_of(run)):
                send(watcher.state, watcher.findings())

        def watch(over: threading.Event) -> None:
            while not over.wait(LOOK_EVERY):
                look(is_last=False)
            look(is_last=True)

        look(is_last=False)
        with beside(watch, LAST_SECONDS):
            yield


def alerts(state: RunState, findings: Sequence[Finding], patience: float = CAUSE_SECONDS) -> list[Finding]:
    """What a person wants to know at once: what was lost lately, and what is wrong."""
    losses = [
        warning(
            kind=incident.kind, replica=incident.replica, message=f"{incident.who_and_where} is lost: {incident.why}"
        )
        for incident in state.newest_incidents
        if _is_worth_an_alert(incident, patience)
    ]
    return [*losses, *findings]


def _is_worth_an_alert(incident: Incident, patience: float) -> bool:
    """Whether a loss is news that goes on, and its cause is known, or will not become known."""
    age = time.time() - incident.opened_at
    if incident.recovered_at is not None or incident.is_planned or age >= REPEAT_SECONDS:
        return False
    return bool(incident.evidence) or age > patience
