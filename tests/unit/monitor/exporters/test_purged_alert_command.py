"""Alerts still arrive after a purge has deleted the file that contains their command."""

from launcher.monitor.diagnosis.finding import make_finding
from launcher.monitor.exporters.event_commands import AlertHook
from tests.support import resumes
from tests.support.waiting import eventually


def test_alert_is_sent_without_the_runs_settings(tmp_path, monkeypatch):
    resumes.set_up(tmp_path, monkeypatch)
    run = resumes.submit(on_alert=f'echo "$ALERT_TEXT" >{tmp_path}/alert').run
    hook = AlertHook(run)
    run.record.unlink()

    hook.start([make_finding("starts_fail", message="no task starts")])
    eventually((tmp_path / "alert").exists, 30, "the alert command runs")
    hook.close()
