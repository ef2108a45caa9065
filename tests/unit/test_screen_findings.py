"""The status screen limits the findings that it shows."""

from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.display.screen import MAX_FINDINGS_SHOWN, render_plain_text
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot


def test_omitted_findings_are_counted() -> None:
    findings = [Finding(kind="test", severity="warning", message="a problem")] * (MAX_FINDINGS_SHOWN + 2)
    snapshot = Snapshot(state=RunState(1), now=0.0)
    assert any("and 2 more" in line for line in render_plain_text(snapshot, findings))
    assert not any(" more;" in line for line in render_plain_text(snapshot, findings[:MAX_FINDINGS_SHOWN]))
