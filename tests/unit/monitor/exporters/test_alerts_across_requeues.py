"""A job without a guardian does not repeat its open alerts after a requeue."""

from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.diagnosis.live_findings import LiveFindings
from launcher.monitor.exporters.alerts import export_in_background
from launcher.monitor.exporters.event_commands import AlertHook
from launcher.run.mailbox import claim_next_attempt


def test_alert_is_repeated_only_after_an_attempt_that_could_not_report_it(run, monkeypatch):
    sent = []
    monkeypatch.setattr(AlertHook, "start", lambda self, alerts: sent.extend(alerts))
    finding = Finding(kind="loss_jump", severity="warning", message="the loss is high")
    monkeypatch.setattr(LiveFindings, "update", lambda self: [finding])

    for _ in range(2):
        with export_in_background(run):
            claim_next_attempt(run.lease_dir(0), "w0")
    assert sent == [finding]

    claim_next_attempt(run.lease_dir(0), "w0")  # This attempt's node is lost.
    with export_in_background(run):
        assert sent == [finding] * 2
