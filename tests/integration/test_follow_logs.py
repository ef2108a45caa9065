"""The real monitor follows a stock lighthouse's log, in an installation without PyTorch."""

from __future__ import annotations

import json
import os
import sys
import time
import urllib.request
from pathlib import Path

from launcher.common.network import free_ports
from tests.support.live_monitor import live_monitor
from tests.support.paths import REPOSITORY
from tests.support.stock_logs import append, quorum_line
from tests.support.waiting import eventually

WITHOUT_TORCH = """
import runpy, sys
sys.modules.update(dict.fromkeys(["torch", "torchft", "torchtitan"]))
runpy.run_module("launcher", run_name="__main__")
"""


def test_monitor_waits_for_the_log_and_exports_a_loss_and_a_recovery(tmp_path: Path) -> None:
    (port,) = free_ports(1)
    log = tmp_path / "lighthouse.log"
    argv = [sys.executable, "-c", WITHOUT_TORCH, "monitor", "--lighthouse-log", log.name, "--prometheus", str(port)]

    def metrics() -> str:
        opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        with opener.open(f"http://127.0.0.1:{port}", timeout=10) as response:
            return response.read().decode()

    env = os.environ | {"PYTHONPATH": str(REPOSITORY), "TFT_ON_ALERT": 'printf "%s\\n" "$ALERT" >> alerts'}
    with live_monitor(argv, tmp_path, env) as monitor:
        monitor.wait_for("waiting for lighthouse.log")
        append(log, *(quorum_line(time.time(), 1, {"ft_0:a": step, "ft_1:b": step}) for step in (20, 21)))
        monitor.wait_for("2 of 2 replica groups")
        append(log, quorum_line(time.time(), 2, {"ft_0:a": 21}))
        monitor.wait_for("1 of 2 replica groups; replica 1 LOST")
        append(log, quorum_line(time.time(), 3, {"ft_0:a": 142, "ft_1:c": 0}))
        append(log, *(quorum_line(time.time(), 3, {"ft_0:a": step, "ft_1:c": step}) for step in range(143, 151)))
        monitor.wait_for("replica 1 RECOVERED")
        eventually(lambda: "tft_step 150.0" in metrics(), 30, "the step follows the log")
        monitor.stop()
        monitor.assert_one_loss_and_recovery()
        assert len(monitor.wandb.alerts) == 2
    alerts = [json.loads(line) for line in (tmp_path / "alerts").read_text().splitlines()]
    assert [(alert["kind"], alert["replica"]) for alert in alerts] == [("replica_lost", 1), ("replica_recovered", 1)]


def test_monitor_reports_a_failing_alert_command(tmp_path: Path) -> None:
    append(tmp_path / "lighthouse.log", quorum_line(time.time(), 1, {"ft_0:a": 9, "ft_1:b": 9}))
    append(tmp_path / "lighthouse.log", quorum_line(time.time(), 2, {"ft_0:a": 9}))
    argv = [sys.executable, "-m", "launcher", "monitor", "--lighthouse-log", "lighthouse.log"]
    with live_monitor(
        argv, tmp_path, os.environ | {"PYTHONPATH": str(REPOSITORY), "TFT_ON_ALERT": "exit 7"}
    ) as monitor:
        monitor.wait_for("WARNING alerts_lost: alerts are not delivered")
