"""What leaves a monitor: alerts, metrics, W&B's workspace; and that it waits for nothing."""

import time

import pytest

from launcher.common.exit_causes import Cause
from launcher.monitor.diagnosis.findings import Finding, critical
from launcher.monitor.display.run_metrics import exported_metrics
from launcher.monitor.exporters.alerts import CAUSE_TIMEOUT_SECONDS, collect_alerts, open_exporters
from launcher.monitor.exporters.wandb_sender import alert_title
from launcher.monitor.state.incidents import Evidence, EvidenceWeight, Incident
from launcher.monitor.state.run_state import RunState
from launcher.run import RunDir
from launcher.wandb_run import WandbRun


def lost(*, seconds_ago: float = 5.0, cause: Cause | None = Cause.NODE_DOWN) -> RunState:
    """Group 1 was lost, and is not back."""
    state = RunState(2)
    t = time.time() - seconds_ago
    incident = Incident(replica=1, opened_at=t, nodes=("w1",))
    if cause is not None:
        incident.add_evidence(Evidence(t=t, weight=EvidenceWeight.SLURM, cause=cause, text="Slurm"))
    state.incidents = [incident]
    return state


def told(state: RunState) -> list[str]:
    return [alert.message for alert in collect_alerts(state, [])]


def test_the_loss_of_a_group_is_an_alert() -> None:
    assert told(lost()) == ["replica 1 on w1 is lost: node down"]


def test_an_alert_waits_a_while_for_the_cause() -> None:
    assert told(lost(cause=None)) == []
    assert told(lost(cause=None, seconds_ago=CAUSE_TIMEOUT_SECONDS + 5)) == ["replica 1 on w1 is lost: unknown"]


def test_a_loss_that_is_over_or_old_is_no_alert() -> None:
    state = lost()
    state.incidents[0].recovered_at = time.time()
    assert told(state) == []
    assert told(lost(seconds_ago=5000)) == []


def test_a_group_that_moves_has_not_failed() -> None:
    state = lost(cause=Cause.MOVED)
    assert told(state) == []
    assert exported_metrics(state, [])["incidents"] == 0


def test_losses_and_critical_findings_are_sent_when_they_are_new(
    recorded_run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setattr(WandbRun, "_init_run", lambda self: None)
    monkeypatch.setattr(WandbRun, "alert", lambda self, title, text: sent.append(title))
    nan = Finding(kind="loss_nan", severity="critical", message="the loss is NaN")
    hot = Finding(kind="gpu_throttled", severity="warning", message="a GPU is hot")

    with open_exporters(recorded_run, "", lambda problem: None) as tell:
        for findings in ([nan], [nan, hot], [], [nan]):
            tell(RunState(2), findings)
        tell(lost(), [])
    assert sent == [*["tft-5183502: loss_nan"] * 2, "tft-5183502: replica 1 is lost"]


def test_problems_of_one_kind_have_titles_of_their_own() -> None:
    """W&B sends a title once in ten minutes, and has room for 63 characters."""
    alerts = [critical(kind="loss_nan", replica=replica, message="") for replica in (1, 2)]
    folder = "/shared/home/somebody/llama/outputs/torchft/tft-5183502"
    alerts += [
        critical(kind="monitor_blind", what=f"{folder}/tft-5183502_{number}.err", message="") for number in (1, 2)
    ]
    assert len({f"tft-5183502: {alert_title(alert)}"[:63] for alert in alerts}) == 4
