"""A stand-in for the Weights & Biases server, for tests that run the real client.

It listens on loopback, implements the requests that the client makes, and keeps what it receives in memory.
"""

from __future__ import annotations

import gzip
import json
import re
import threading
import time
from dataclasses import dataclass, field
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

ENTITY = "team"
API_KEY = "k" * 40


def isolated_environment(url: str) -> dict[str, str]:
    """Return the variables that send all of the client's traffic to ``url``.

    By default the client also contacts W&B's error reporting and the cloud metadata address.
    """
    return {"WANDB_BASE_URL": url, "WANDB_ERROR_REPORTING": "false", "WANDB_X_STATS_COREWEAVE_METADATA_BASE_URL": url}


@dataclass
class ReceivedRun:
    """Everything that the server received for one W&B run."""

    id: str
    name: str = ""
    entity: str = ENTITY
    project: str = ""
    group: str = ""
    job_type: str = ""
    tags: list[str] = field(default_factory=list)
    config: str = "{}"
    summary: str = "{}"
    rows: list[dict[str, Any]] = field(default_factory=list)
    exit_codes: list[int] = field(default_factory=list)
    """One entry for each time the run was finished. W&B shows the run as failed if the last one is not 0."""

    def values(self, metric: str) -> list[Any]:
        return [row[metric] for row in self.rows if metric in row]

    def default_axes(self) -> dict[str, str]:
        """Return the x-axis that `define_metric` gave each metric. The client stores protobuf field numbers."""
        metrics = json.loads(self.config)["_wandb"]["value"]["m"]
        return {metric["1"]: metrics[metric["5"] - 1]["1"] for metric in metrics if "5" in metric}

    def hidden_metrics(self) -> set[str]:
        """Return the metrics for which W&B draws no chart. Field 6 lists a metric's options, and option 2 hides it."""
        metrics = json.loads(self.config)["_wandb"]["value"]["m"]
        return {metric["1"] for metric in metrics if 2 in metric.get("6", ())}


class WandbServer:
    """The server, as a context manager. Set `status`, `delay`, `is_down` or `stopped` to change how it responds."""

    def __init__(self) -> None:
        self.status = 200
        """HTTP status of every response. A request that gets another status than 200 is not stored."""
        self.delay = 0.0
        """Seconds before each response."""
        self.is_down = False
        """If true, connections are closed without a response."""
        self.stopped: set[str] = set()
        """IDs of the runs on which a user clicked "Stop run"."""

        self.runs: dict[str, ReceivedRun] = {}
        self.alerts: list[str] = []
        self.alert_levels: dict[str, str] = {}
        """The level of each alert, by title."""
        self.views: list[dict[str, Any]] = []
        self.requests = 0
        self.bodies: list[bytes] = []

        self._lock = threading.Lock()
        self._http = _HttpServer(("127.0.0.1", 0), _Handler)
        self._http.wandb = self
        self.url = f"http://127.0.0.1:{self._http.server_port}"
        self.environment = isolated_environment(self.url) | {"WANDB_API_KEY": API_KEY}

    def __enter__(self) -> WandbServer:
        threading.Thread(target=self._http.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.delay = 0.0
        self._http.shutdown()
        self._http.server_close()

    def runs_of_type(self, job_type: str) -> list[ReceivedRun]:
        """Return the runs of ``replica`` groups, of the ``controller``, or (with "") of a user's script."""
        return [run for run in [*self.runs.values()] if run.job_type == job_type]

    def panels(self) -> dict[str, bool]:
        """Return each panel of the latest dashboard, and whether it has a line for each of its keys."""
        return {
            title: bool(lines := self.lines(title)) and {*chart["metrics"]} <= {metric for _, metric in lines}
            for title, chart in self._charts().items()
        }

    def lines(self, title: str) -> dict[tuple[str, str], list[tuple[float, float]]]:
        """Return the points that a panel of the latest dashboard would draw, by run name and metric."""
        view = self.views[-1]
        filters = json.loads(view["spec"])["section"]["runSets"][0]["filters"]["filters"]
        chart = self._charts()[title]
        lines: dict[tuple[str, str], list[tuple[float, float]]] = {}
        for run in [*self.runs.values()]:
            is_in_project = (view["entityName"], view["projectName"]) == (run.entity, run.project)
            if not (is_in_project and all(_matches(run, each) for each in filters)):
                continue
            for row in run.rows:
                for metric in row:
                    if chart["xAxis"] in row and _is_drawn(metric, chart):
                        lines.setdefault((run.name, metric), []).append((row[chart["xAxis"]], row[metric]))
        return lines

    def _charts(self) -> dict[str, dict[str, Any]]:
        sections = json.loads(self.views[-1]["spec"])["section"]["panelBankConfig"]["sections"]
        return {panel["config"]["chartTitle"]: panel["config"] for part in sections for panel in part["panels"]}

    def respond(self, path: str, body: bytes) -> dict[str, Any]:
        with self._lock:
            if path == "/graphql":
                request = json.loads(body)
                operation = re.findall(r"(?:query|mutation)\s+(\w+)", request["query"])[0]
                return {"data": self._graphql(operation, request.get("variables") or {})}
            if path.endswith("/file_stream"):
                return self._file_stream(self.runs[path.split("/")[-2]], json.loads(body))
            return {}

    def _graphql(self, operation: str, variables: dict[str, Any]) -> dict[str, Any]:
        match operation:
            case "RunResumeStatus":
                run = self.runs.get(variables["name"])
                return {"model": {**_project(variables["project"]), "bucket": run and _resume_status(run)}}
            case "UpsertBucket":
                return {"upsertBucket": self._upsert(variables)}
            case "CreateRunFiles":
                files = [{"name": name, "uploadUrl": f"{self.url}/upload"} for name in variables["files"]]
                return {"createRunFiles": {"runID": variables["run"], "uploadHeaders": [], "files": files}}
            case "NotifyScriptableRunAlert":
                self.alerts.append(variables["title"])
                self.alert_levels[variables["title"]] = variables["severity"]
                return {"notifyScriptableRunAlert": {"success": True}}
            case "UpsertView2":
                self.views.append(variables)
                return {"upsertView": {"view": {"id": "view", "name": variables["name"]}, "inserted": True}}
        if "Viewer" in operation or operation == "GetDefaultEntity":
            return {"viewer": {"id": "user", "entity": ENTITY, "username": "me", "flags": "{}", "teams": {"edges": []}}}
        return {"serverInfo": {"features": []}} if "Server" in operation else {}

    def _upsert(self, variables: dict[str, Any]) -> dict[str, Any]:
        name = variables.get("name") or variables["id"]
        is_new = name not in self.runs
        run = self.runs.setdefault(name, ReceivedRun(name))
        run.name = variables.get("displayName") or run.name
        run.entity = variables.get("entity") or run.entity
        run.project = variables.get("project") or run.project
        run.group = variables.get("groupName") or run.group
        run.job_type = variables.get("jobType") or run.job_type
        run.tags = variables.get("tags") or run.tags
        run.config = variables.get("config") or run.config
        bucket = {"id": name, "name": name, "config": run.config, "historyLineCount": len(run.rows)}
        return {"bucket": {**bucket, "project": _project(run.project)}, "inserted": is_new}

    def _file_stream(self, run: ReceivedRun, request: dict[str, Any]) -> dict[str, Any]:
        files = request.get("files") or {}
        if history := files.get("wandb-history.jsonl"):
            start = history["offset"]
            run.rows[start : start + len(history["content"])] = map(json.loads, history["content"])
        if summary := files.get("wandb-summary.json"):
            run.summary = summary["content"][-1]
        if request.get("complete"):
            run.exit_codes.append(request.get("exitcode", 0))
        return {"stopped": run.id in self.stopped}


def _project(name: str) -> dict[str, Any]:
    return {"id": "project", "name": name, "entity": {"id": "entity", "name": ENTITY}}


def _resume_status(run: ReceivedRun) -> dict[str, Any]:
    return {
        "id": run.id,
        "name": run.id,
        "config": run.config,
        "tags": run.tags,
        "summaryMetrics": run.summary,
        "historyLineCount": len(run.rows),
        "historyTail": json.dumps([json.dumps(row) for row in run.rows[-1:]]),
        "eventsLineCount": 0,
        "eventsTail": "[]",
        "logLineCount": 0,
        "wandbConfig": '{"t": {}}',
    }


def _is_drawn(metric: str, chart: dict[str, Any]) -> bool:
    if chart.get("useMetricRegex"):
        return bool(re.search(chart["metricRegex"], metric))
    return metric in chart["metrics"]


def _matches(run: ReceivedRun, condition: dict[str, Any]) -> bool:
    assert (condition["key"]["name"], condition["op"]) == ("tags", "IN"), f"unsupported filter: {condition}"
    return bool({*run.tags} & {*condition["value"]})


class _HttpServer(ThreadingHTTPServer):
    wandb: WandbServer


class _Handler(BaseHTTPRequestHandler):
    server: _HttpServer

    def do_POST(self) -> None:
        wandb = self.server.wandb
        body = self.rfile.read(int(self.headers.get("Content-Length") or 0))
        if self.headers.get("Content-Encoding") == "gzip":
            body = gzip.decompress(body)
        wandb.requests += 1
        wandb.bodies.append(body)
        received_at = time.monotonic()
        while time.monotonic() < received_at + wandb.delay:
            time.sleep(0.05)
        if wandb.is_down:
            return

        status = wandb.status
        response = wandb.respond(self.path, body) if status == 200 else {"errors": [{"message": "rejected"}]}
        data = json.dumps(response).encode()
        try:
            self.send_response(status)
            self.send_header("Content-Type", "application/json")
            self.send_header("Content-Length", str(len(data)))
            self.end_headers()
            self.wfile.write(data)
        except ConnectionError:  # The client timed out.
            pass

    do_PUT = do_POST  # noqa: N815

    def log_message(self, *_: Any) -> None:
        pass
