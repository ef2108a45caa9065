"""Tests of the real W&B client in offline mode: requeues, a second monitor and an outage."""

from __future__ import annotations

import json
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import wandb

from launcher.config.setting_layers import read_task_settings
from launcher.monitor.exporters.alerts import open_exporters
from launcher.node.launch_spec import build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.run.directory import Outputs, RunDir
from launcher.run.wandb_run import WandbRun
from launcher.slurm.commands import Slurm
from launcher.tracking.watcher import Watcher
from tests.support.recorded_logs import unpack_recording
from tests.support.waiting import eventually
from tests.support.wandb_file import records


@pytest.fixture(autouse=True)
def _long_close_timeout(monkeypatch: pytest.MonkeyPatch) -> None:
    """Allow for a busy machine, on which W&B starts and stops slowly."""
    monkeypatch.setattr("launcher.run.wandb_run.CLOSE_TIMEOUT_SECONDS", 60.0)


@pytest.fixture
def unreachable_server(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Point W&B at a local port that refuses connections."""
    held = socket.socket()
    held.bind(("127.0.0.1", 0))  # without `listen`, it refuses each connection
    for name, value in {
        "API_KEY": "k" * 40,
        "BASE_URL": f"http://127.0.0.1:{held.getsockname()[1]}",
        "INIT_TIMEOUT": "1",
        "X_GRAPHQL_RETRY_MAX": "1",
        "X_GRAPHQL_RETRY_WAIT_MAX_SECONDS": "1",
        "ERROR_REPORTING": "false",
    }.items():
        monkeypatch.setenv(f"WANDB_{name}", value)
    yield
    held.close()


@pytest.fixture
def run(tmp_path: Path) -> RunDir:
    run = Outputs(tmp_path).run_for_array(5183502)
    shutil.copytree(unpack_recording("node-down"), run.path)
    return run


def offline_runs(run: RunDir) -> list[tuple[Any, list[dict[str, Any]]]]:
    """Return the run record and the history rows of each offline W&B run."""
    wandb.teardown()  # Flushes W&B's service, and lets the next test use another environment.
    result = []
    for path in sorted((run.path / "wandb").glob("offline-run-*/*.wandb")):
        all_records = list(records(path))
        rows = [
            {(*item.nested_key, item.key)[0]: json.loads(item.value_json) for item in r.history.item}
            for r in all_records
            if r.HasField("history")
        ]
        result.append((next(r.run for r in all_records if r.HasField("run")), rows))
    return result


@pytest.mark.parametrize("uses_command", [False, True], ids=["WANDB_MODE", "wandb offline"])
def test_each_attempt_writes_separate_offline_wandb_run(
    run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, uses_command: bool
) -> None:
    messages: list[str] = []
    base = {} if uses_command else {"WANDB_MODE": "offline"}
    monkeypatch.chdir(tmp_path)
    if uses_command:
        subprocess.run([Path(sys.executable).parent / "wandb", "offline"], check=True)
    settings = read_task_settings(base)
    manifest = run.manifest()
    context = TaskContext(settings, run, manifest, 1, ("worker-1",), "50_1", Slurm())
    env = build_launch_spec(context, 1, base, "http://l:1", "h:1").env
    restarted = build_launch_spec(context, 2, base, "http://l:1", "h:1").env
    assert restarted["WANDB_NAME"] == f"{run.name} replica 1 attempt 2"
    for name in env:
        if name.startswith("WANDB_"):
            monkeypatch.setenv(name, env[name])

    for step, pause in (1, 1.0), (2, 0.0):
        rank = WandbRun(messages.append, str(run.path), config={"seed": 1})
        rank.log({"loss": 5.0}, step)
        rank.close()
        time.sleep(pause)  # The run ID contains the start time in whole seconds.

    first, second = offline_runs(run)
    assert first[0].run_id != second[0].run_id, "with equal IDs, the second run could overwrite the first"
    assert {start.run_id.rsplit("-", 2)[0] for start, _ in (first, second)} == {env["WANDB_RUN_ID"]}
    assert (first[0].run_group, first[0].display_name) == (run.name, f"{run.name} replica 1")
    assert second[0].display_name != first[0].display_name
    assert [(row["_step"], row["loss"]) for _, (row,) in (first, second)] == [(1, 5.0), (2, 5.0)]
    assert messages == [f"W&B: upload with `wandb sync {run.path}/wandb/offline-run-*`"] * 2


def test_trailing_carriage_return_in_wandb_variables_loses_no_data(
    run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_API_KEY", "k" * 40 + "\r")
    monkeypatch.setenv("WANDB_PROJECT", "llama \r")
    rank = WandbRun(print, str(run.path))
    rank.log({"loss": 5.0}, 1)
    rank.close()

    ((start, (row,)),) = offline_runs(run)
    assert (start.project, row["loss"]) == ("llama", 5.0)


def test_two_concurrent_monitors_write_only_one_wandb_run(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
    with open_exporters(run, "") as first, open_exporters(run, "") as second:
        for send in (first, second):
            send(watcher.state, [])

    ((start, rows),) = offline_runs(run)
    (row,) = [row for row in rows if "tft/loss" not in row]
    assert start.run_id.startswith(f"{run.name}-controller-{int(run.manifest().created)}-")
    assert (start.run_group, start.job_type) == (run.name, "controller")
    assert (row["tft/quorum_members"], row["tft/incidents"], row["tft/recoveries"]) == (2, 1, 1)


@pytest.mark.usefixtures("unreachable_server")
def test_unreachable_wandb_server_does_not_block_logging_and_data_stays_on_disk(
    run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_RUN_ID", "rank")
    messages: list[str] = []
    is_logged = threading.Event()
    original = wandb.init

    def init(**settings: Any) -> Any:
        assert is_logged.wait(20), "training waited for W&B"
        return original(**settings)

    monkeypatch.setattr(wandb, "init", init)
    rank = WandbRun(messages.append, str(run.path))
    rank.log({"loss": 5.0}, 1)
    is_logged.set()
    rank.close()

    assert "W&B cannot be reached" in messages[0]  # The error's type varies: one retry races the 1 s timeout.
    ((start, (row,)),) = offline_runs(run)
    assert (start.run_id[:5], row["loss"]) == ("rank-", 5.0)


@pytest.mark.usefixtures("unreachable_server")
def test_wandb_run_retries_connection_to_unreachable_server(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """Otherwise, a long run would send no alerts after one failed connection."""
    monkeypatch.setattr("launcher.run.wandb_run.RECONNECT_BACKOFF_SECONDS", 0.0)
    original = WandbRun._reconnect

    def reconnect(monitor: WandbRun) -> None:
        monitor._backoff_seconds = 1000.0  # once is enough here
        original(monitor)

    monkeypatch.setattr(WandbRun, "_reconnect", reconnect)
    monitor = WandbRun(lambda line: None, str(run.path), id="monitor")
    monitor.log({"step": 5}, 1)
    eventually(lambda: monitor._backoff_seconds >= 1000.0, 60, "the second attempt starts")
    monitor.close()
    assert len({start.run_id for start, _ in offline_runs(run)}) >= 2
