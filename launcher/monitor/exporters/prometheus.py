"""Serve a run's metrics to Prometheus."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from prometheus_client import CollectorRegistry, start_http_server
from prometheus_client.core import GaugeMetricFamily
from prometheus_client.registry import Collector

from launcher.common.errors import UsageError
from launcher.monitor.diagnosis.findings import Finding
from launcher.monitor.display.run_metrics import exported_metrics
from launcher.tracking.state.run_state import RunState


class PrometheusExporter(Collector):
    """Serves the metrics at ``http://ADDRESS:PORT/metrics`` from a prometheus_client thread."""

    def __init__(self, endpoint: str) -> None:
        """Start an HTTP server thread on ``[ADDRESS:]PORT``, by default on localhost."""
        self._metrics: dict[str, float] = {}
        registry = CollectorRegistry()
        registry.register(self)

        address, _, port = endpoint.rpartition(":")
        address = address.removeprefix("[").removesuffix("]")
        try:
            self.server, _ = start_http_server(int(port), address or "127.0.0.1", registry)
        except (OSError, ValueError, OverflowError) as error:
            raise UsageError(
                f"cannot serve metrics on --prometheus {endpoint} ({error}): specify a free port or ADDRESS:PORT"
            ) from error

    def publish(self, state: RunState, findings: Sequence[Finding]) -> None:
        self._metrics = exported_metrics(state, findings)

    def close(self) -> None:
        self.server.shutdown()
        self.server.server_close()

    def collect(self) -> Iterator[GaugeMetricFamily]:
        for name, value in self._metrics.items():
            yield GaugeMetricFamily(f"tft_{name}", name.replace("_", " "), value=value)
