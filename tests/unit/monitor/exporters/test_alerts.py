"""What leaves a monitor: alerts, metrics, W&B's workspace; and that it waits for nothing."""

import contextlib
import http.client
import json
import os
import re
import subprocess
import sys
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from launcher.common.exit_causes import Cause
from launcher.monitor.diagnosis.findings import Finding, critical
from launcher.monitor.display.run_metrics import exported_metrics
from launcher.monitor.exporters.alerts import CAUSE_TIMEOUT_SECONDS, collect_alerts, open_exporters
from launcher.monitor.exporters.prometheus import PrometheusExporter
from launcher.monitor.exporters.wandb_sender import alert_title
from launcher.monitor.state.incidents import Evidence, EvidenceWeight, Incident
from launcher.monitor.state.run_state import RunState
from launcher.monitor.watcher import Watcher
from launcher.run import RunDir
from launcher.wandb_run import (
    WandbRun,
    is_enabled,
    is_offline,
    run_identity_env,
    sanitize_wandb_env,
    unused_login_warning,
)
from tests.support.paths import REPOSITORY


def lost(*, seconds_ago: float = 5.0, cause: Cause | None = Cause.NODE_DOWN) -> RunState:
    """Group 1 was lost, and is not back."""
    state = RunState(2)
    t = time.time() - seconds_ago
    incident = Incident(replica=1, opened_at=t, nodes=("w1",))
    if cause is not None:
        incident.add_evidence(Evidence(t=t, weight=EvidenceWeight.SLURM, cause=cause, text="Slurm"))
    state.incidents = [incident]
    return state


def told(state: RunState) -> list[str]:
    return [alert.message for alert in collect_alerts(state, [])]


def test_the_loss_of_a_group_is_an_alert() -> None:
    assert told(lost()) == ["replica 1 on w1 is lost: node down"]


def test_an_alert_waits_a_while_for_the_cause() -> None:
    assert told(lost(cause=None)) == []
    assert told(lost(cause=None, seconds_ago=CAUSE_TIMEOUT_SECONDS + 5)) == ["replica 1 on w1 is lost: unknown"]


def test_a_loss_that_is_over_or_old_is_no_alert() -> None:
    state = lost()
    state.incidents[0].recovered_at = time.time()
    assert told(state) == []
    assert told(lost(seconds_ago=5000)) == []


def test_a_group_that_moves_has_not_failed() -> None:
    state = lost(cause=Cause.MOVED)
    assert told(state) == []
    assert exported_metrics(state, [])["incidents"] == 0


def test_losses_and_critical_findings_are_sent_when_they_are_new(
    recorded: RunDir, monkeypatch: pytest.MonkeyPatch
) -> None:
    sent: list[str] = []
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setattr(WandbRun, "_init_run", lambda self: None)
    monkeypatch.setattr(WandbRun, "alert", lambda self, title, text: sent.append(title))
    nan = Finding(kind="loss_nan", severity="critical", message="the loss is NaN")
    hot = Finding(kind="gpu_throttled", severity="warning", message="a GPU is hot")

    with open_exporters(recorded, "", lambda problem: None) as tell:
        for findings in ([nan], [nan, hot], [], [nan]):
            tell(RunState(2), findings)
        tell(lost(), [])
    assert sent == [*["tft-5183502: loss_nan"] * 2, "tft-5183502: replica 1 is lost"]


def test_problems_of_one_kind_have_titles_of_their_own() -> None:
    """W&B sends a title once in ten minutes, and has room for 63 characters."""
    alerts = [critical(kind="loss_nan", replica=replica, message="") for replica in (1, 2)]
    folder = "/shared/home/somebody/llama/outputs/torchft/tft-5183502"
    alerts += [
        critical(kind="monitor_blind", what=f"{folder}/tft-5183502_{number}.err", message="") for number in (1, 2)
    ]
    assert len({f"tft-5183502: {alert_title(alert)}"[:63] for alert in alerts}) == 4


def test_prometheus_can_ask_for_the_documented_metrics(recorded: RunDir) -> None:
    with Watcher.for_run(recorded) as watcher:
        watcher.poll(final=True)

    served = PrometheusExporter("0")
    served.publish(watcher.state, [])
    with urllib.request.urlopen(f"http://127.0.0.1:{served.server.server_port}/metrics") as answer:
        text = answer.read().decode()
    served.close()

    assert "tft_step 119.0\n" in text
    assert "tft_recoveries 1.0\n" in text

    page = (REPOSITORY / "docs" / "reference" / "monitor-output.md").read_text().partition("## Prometheus")[2]
    documented = re.findall(r"^\| `(\w+)` \|", page.partition("\n## ")[0], re.M)
    served_now = re.findall(r"^tft_(\w+) ", text, re.M)
    assert [name for name in documented if name in served_now] == served_now
    unknown = {name for name in documented if name not in served_now and not name.startswith("step_seconds_")}
    assert unknown == {"mfu", "seconds_left", "current_steps_per_second", "epochs", "validation_loss"}


@pytest.mark.parametrize("address", ["[::1]", "::1"])
def test_prometheus_accepts_ipv6_addresses(address: str) -> None:
    with contextlib.closing(PrometheusExporter(f"{address}:0")) as served:
        connection = http.client.HTTPConnection("::1", served.server.server_port, timeout=30)
        with contextlib.closing(connection):
            connection.request("GET", "/metrics")
            assert connection.getresponse().status == 200


def test_a_call_that_hangs_or_fails_delays_nobody(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launcher.wandb_run.MAX_QUEUED_CALLS", 2)
    monkeypatch.setattr("launcher.wandb_run.CLOSE_TIMEOUT_SECONDS", 0.1)
    stuck = threading.Event()
    said: list[str] = []

    class Run:
        def log(self, metrics: dict[str, Any], step: int) -> None:
            json.loads("a secret") if step == 0 else stuck.wait()

    monkeypatch.setattr(WandbRun, "_init_run", lambda self: setattr(self, "_run", Run()))
    run = WandbRun(said.append, "/none")
    for step in (0, 1):
        run.log({}, step)
        while step == 0 and not said:
            time.sleep(0.01)
    assert said == ["W&B failed (JSONDecodeError)"]

    for step in range(5):
        run.log({}, step)
    run.close()
    assert said[1:] == ["W&B is too slow; dropping some data", "W&B did not finish within 0 s"]
    stuck.set()


def test_a_login_that_no_node_gets_is_told_with_the_command_that_hands_it_on(tmp_path: Path) -> None:
    login = tmp_path / "netrc"
    env = {"NETRC": str(login), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    assert not unused_login_warning(env, is_configured=False)

    login.write_text("machine api.wandb.ai\n  login user\n  password secret\n")
    said = unused_login_warning(env, is_configured=False)
    assert "secret" not in said
    command = f"{said.partition('To enable logging, run: ')[2]}; echo $WANDB_API_KEY"
    assert (
        subprocess.run(["sh", "-c", command], env=env, capture_output=True, text=True, check=True).stdout == "secret\n"
    )

    assert not unused_login_warning(env, is_configured=True)
    for name, text in {"WANDB_API_KEY": "k", "WANDB_MODE": "disabled", "WANDB_BASE_URL": "https://wandb.other"}.items():
        assert not unused_login_warning({**env, name: text}, is_configured=False)


@pytest.mark.parametrize("place", ["wandb/settings", ".wandb/settings", "home/settings"])
def test_what_the_commands_of_wandb_have_set_counts(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, place: str
) -> None:
    """`wandb offline` writes a file into the folder in which it is typed, and other versions into the home folder."""
    monkeypatch.chdir(tmp_path)
    env = {"WANDB_CONFIG_DIR": str(tmp_path / "home")}
    key = {**env, "WANDB_API_KEY": "k"}
    (tmp_path / place).parent.mkdir()
    assert (is_enabled(env), is_enabled(key), is_offline(key)) == (False, True, False)

    for mode, on, on_with_key, offline in (
        ("offline", True, True, True),
        ("online", False, True, False),
        ("disabled", False, False, False),
    ):
        (tmp_path / place).write_text(f"[default]\nmode = {mode}\n")
        assert (is_enabled(env), is_enabled(key), is_offline(env)) == (on, on_with_key, offline)
        assert is_offline({**env, "WANDB_MODE": "offline"}), "the variable wins"
    (tmp_path / place).write_text("this is no such file")
    assert not is_enabled(env)


def test_a_login_at_a_server_of_your_own_is_told(tmp_path: Path) -> None:
    """`wandb login --host` writes its address into a file."""
    login = tmp_path / "netrc"
    login.write_text("machine wandb.example.org:8443\n  login user\n  password secret\n")
    env = {"NETRC": str(login), "WANDB_CONFIG_DIR": str(tmp_path)}
    assert not unused_login_warning(env, is_configured=False)
    (tmp_path / "settings").write_text("[default]\nbase_url = https://wandb.example.org:8443\n")
    assert "export WANDB_BASE_URL=https://wandb.example.org:8443 WANDB_API_KEY=" in unused_login_warning(
        env, is_configured=False
    )


def test_each_dataset_has_a_metric_of_its_own() -> None:
    state = RunState()
    state.progress.validation = {
        name: (1, float(number)) for number, name in enumerate(("海", "山", "a-b", "a_b", "C4"))
    }
    found = {name: loss for name, loss in exported_metrics(state, []).items() if name.startswith("validation_loss")}
    assert sorted(found.values()) == [0.0, 1.0, 2.0, 3.0, 4.0]
    assert found["validation_loss_c4"] == 4.0
    assert all(re.fullmatch(r"[a-z0-9_]+", name) for name in found)


def test_the_first_group_keeps_what_a_person_has_called_a_run_of_wandb() -> None:
    env = {"WANDB_RUN_ID": "boat", "WANDB_NAME": "My boat"}
    assert run_identity_env(env, "replica", 0) == run_identity_env({}, "replica", 1) == {}
    assert run_identity_env(env | {"WANDB_RESUME": "must"}, "replica", 1) == {
        "WANDB_RUN_ID": "boat-replica-1",
        "WANDB_NAME": "My boat replica 1",
        "WANDB_RESUME": "allow",
    }


@pytest.mark.parametrize(
    ("project", "team", "name"),
    [("harbour/llama", "harbour", "llama"), ("llama", "", "llama"), ("/a/b/", "a", "b"), ("50%: x", "", "50- x")],
)
def test_a_project_of_wandb_may_be_given_with_its_team(
    project: str, team: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_PROJECT", project)
    monkeypatch.setenv("WANDB_TEAM", "")
    sanitize_wandb_env()
    assert (os.environ["WANDB_TEAM"], os.environ["WANDB_PROJECT"]) == (team, name)
