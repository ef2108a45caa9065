"""Tests of the Prometheus endpoint."""

from __future__ import annotations

import contextlib
import http.client
import re
import urllib.request

import pytest

from launcher.monitor.exporters.prometheus import PrometheusExporter
from launcher.run.directory import RunDir
from launcher.tracking.watcher import Watcher
from tests.support.paths import REPOSITORY


def test_prometheus_endpoint_serves_documented_metrics(recorded_run: RunDir) -> None:
    with Watcher.for_run(recorded_run) as watcher:
        watcher.poll(final=True)

    exporter = PrometheusExporter("0")
    exporter.publish(watcher.state, [])
    with urllib.request.urlopen(f"http://127.0.0.1:{exporter.server.server_port}/metrics") as response:
        text = response.read().decode()
    exporter.close()

    assert "tft_step 119.0\n" in text
    assert "tft_recoveries 1.0\n" in text

    page = (REPOSITORY / "docs" / "reference" / "monitor-output.md").read_text().partition("## Prometheus")[2]
    documented = re.findall(r"^\| `(\w+)` \|", page.partition("\n## ")[0], re.M)
    served_names = re.findall(r"^tft_(\w+) ", text, re.M)
    assert [name for name in documented if name in served_names] == served_names
    not_served = {name for name in documented if name not in served_names and not name.startswith("step_seconds_")}
    assert not_served == {"mfu", "seconds_left", "current_steps_per_second", "epochs", "validation_loss"}


@pytest.mark.parametrize("address", ["[::1]", "::1"])
def test_prometheus_endpoint_listens_on_ipv6_address_with_or_without_brackets(address: str) -> None:
    with contextlib.closing(PrometheusExporter(f"{address}:0")) as exporter:
        connection = http.client.HTTPConnection("::1", exporter.server.server_port, timeout=30)
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            assert connection.getresponse().status == 200
