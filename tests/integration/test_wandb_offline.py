"""Runs in Weights & Biases, which is real, and offline: over a requeue, a second monitor, and an outage."""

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

from launcher.monitor.exporters.alerts import open_exporters
from launcher.monitor.watcher import Watcher
from launcher.node.launch_spec import build_launch_spec
from launcher.node.task_context import TaskContext
from launcher.run import Outputs, RunDir
from launcher.settings import Settings
from launcher.slurm import Slurm
from launcher.wandb_run import WandbRun
from tests.support.recorded_logs import unpack_recording
from tests.support.waiting import eventually
from tests.support.wandb_file import records


@pytest.fixture(autouse=True)
def _patience(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, W&B needs long to start and to end."""
    monkeypatch.setattr("launcher.wandb_run.CLOSE_TIMEOUT_SECONDS", 60.0)


@pytest.fixture
def away(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """The server of W&B does not answer."""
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


def stored(run: RunDir) -> list[tuple[Any, list[dict[str, Any]]]]:
    """Each start of a run in W&B, with its rows."""
    wandb.teardown()  # its service writes all of it then, and the next test has another environment
    found = []
    for path in sorted((run.path / "wandb").glob("offline-run-*/*.wandb")):
        every = list(records(path))
        rows = [
            {(*item.nested_key, item.key)[0]: json.loads(item.value_json) for item in r.history.item}
            for r in every
            if r.HasField("history")
        ]
        found.append((next(r.run for r in every if r.HasField("run")), rows))
    return found


@pytest.mark.parametrize("is_typed", [False, True], ids=["WANDB_MODE", "wandb offline"])
def test_each_start_of_a_replica_group_has_a_run_of_its_own_on_the_disk(
    run: RunDir, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, is_typed: bool
) -> None:
    said: list[str] = []
    base = {} if is_typed else {"WANDB_MODE": "offline"}
    monkeypatch.chdir(tmp_path)
    if is_typed:
        subprocess.run([Path(sys.executable).parent / "wandb", "offline"], check=True)
    site = Settings.from_task_env(base)
    manifest = run.manifest()
    place = TaskContext(site, run, manifest, 1, ("worker-1",), "50_1", Slurm())
    env = build_launch_spec(place, 1, base, "http://l:1", "h:1").env
    for name in env:
        if name.startswith("WANDB_"):
            monkeypatch.setenv(name, env[name])

    for step, pause in (1, 1.0), (2, 0.0):
        rank = WandbRun(said.append, str(run.path), config={"seed": 1})
        rank.log({"loss": 5.0}, step)
        rank.close()
        time.sleep(pause)  # the id of each start has its time, in whole seconds

    first, second = stored(run)
    assert first[0].run_id != second[0].run_id, "or the second one may take the place of the first"
    assert {start.run_id.rsplit("-", 2)[0] for start, _ in (first, second)} == {env["WANDB_RUN_ID"]}
    assert (first[0].run_group, first[0].display_name) == (run.name, f"{run.name} replica 1")
    assert [(row["_step"], row["loss"]) for _, (row,) in (first, second)] == [(1, 5.0), (2, 5.0)]
    assert said == [f"W&B: upload with `wandb sync {run.path}/wandb/offline-run-*`"] * 2


def test_a_key_from_a_file_of_windows_loses_no_data(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_API_KEY", "k" * 40 + "\r")
    monkeypatch.setenv("WANDB_PROJECT", "llama \r")
    rank = WandbRun(print, str(run.path))
    rank.log({"loss": 5.0}, 1)
    rank.close()

    ((start, (row,)),) = stored(run)
    assert (start.project, row["loss"]) == ("llama", 5.0)


def test_the_first_monitor_writes_a_run_beside_those_of_the_groups(
    run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_MODE", "offline")
    with Watcher.for_run(run) as watcher:
        watcher.poll(final=True)
    with open_exporters(run, "", print) as tell, open_exporters(run, "", print) as second:
        for send in (tell, second):
            send(watcher.state, [])

    ((start, (row,)),) = stored(run)
    assert start.run_id.startswith(f"{run.name}-controller-{int(run.manifest().created)}-")
    assert (start.run_group, start.job_type) == (run.name, "controller")
    assert (row["tft/quorum_members"], row["tft/incidents"], row["tft/recoveries"]) == (2, 1, 1)


@pytest.mark.usefixtures("away")
def test_without_its_server_nobody_waits_and_the_data_stays_on_disk(
    run: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_RUN_ID", "rank")
    said: list[str] = []
    is_logged = threading.Event()
    usual = wandb.init

    def init(**settings: Any) -> Any:
        assert is_logged.wait(20), "the training waits for W&B"
        return usual(**settings)

    monkeypatch.setattr(wandb, "init", init)
    rank = WandbRun(said.append, str(run.path))
    rank.log({"loss": 5.0}, 1)
    is_logged.set()
    rank.close()

    assert "CommError" in said[0]
    ((start, (row,)),) = stored(run)
    assert (start.run_id[:5], row["loss"]) == ("rank-", 5.0)


@pytest.mark.usefixtures("away")
def test_a_monitor_tries_again_to_reach_the_server(run: RunDir, monkeypatch: pytest.MonkeyPatch) -> None:
    """Else there would be no alerts until the end of a long run."""
    monkeypatch.setattr("launcher.wandb_run.RECONNECT_BACKOFF_SECONDS", 0.0)
    usual = WandbRun._reconnect

    def start_again(monitor: WandbRun) -> None:
        monitor._backoff_seconds = 1000.0  # once is enough here
        usual(monitor)

    monkeypatch.setattr(WandbRun, "_reconnect", start_again)
    monitor = WandbRun(lambda line: None, str(run.path), id="monitor")
    monitor.log({"step": 5}, 1)
    eventually(lambda: monitor._backoff_seconds >= 1000.0, 60, "the second attempt starts")
    monitor.close()
    assert len({start.run_id for start, _ in stored(run)}) >= 2
