"""Files in memory, on a Python that was built for an old glibc."""

import os

from launcher.lighthouse.server import capture_stderr
from launcher.monitor.exporters.event_commands import run_alert_command


def test_lighthouse_and_alerts_work_without_memfd_create(monkeypatch):
    monkeypatch.delattr(os, "memfd_create", raising=False)
    with capture_stderr() as log:
        os.write(2, b"listening")
        assert os.pread(log, 100, 0) == b"listening"
    assert run_alert_command("echo sent", {}, 60) == (0, "sent\n")
