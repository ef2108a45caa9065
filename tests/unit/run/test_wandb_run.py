"""Tests of configuring W&B, and of logging to it without blocking."""

from __future__ import annotations

import json
import os
import sys
import threading
import time
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from launcher.run import wandb_run
from launcher.run.wandb_run import (
    WandbRun,
    is_enabled,
    is_offline,
    run_identity_env,
    sanitize_wandb_env,
    unused_login_warning,
)


@pytest.mark.parametrize(
    ("job_type", "error", "ending"),
    [
        ("controller", "returned error 401", "but `wandb.init` in a training script may fail"),
        ("controller", "timed out", "the monitor logs its own metrics to disk instead"),
        ("replica", "returned error 401", "check WANDB_API_KEY; logging to disk instead"),
    ],
)
def test_wandb_init_failure_message_reports_disk_fallback_or_risk_to_the_training_script(
    job_type: str, error: str, ending: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    client = Mock(Error=RuntimeError, Settings=None, init=Mock(side_effect=[RuntimeError(error), Mock()]))
    monkeypatch.setitem(sys.modules, "wandb", client)
    monkeypatch.setattr(wandb_run, "is_installed", lambda: True)
    monkeypatch.setattr(os, "environ", {"WANDB_MODE": "online"})
    lines: list[str] = []
    wandb_run.WandbRun(lines.append, str(tmp_path), job_type=job_type).close()
    assert lines[0].endswith(ending)


@pytest.mark.parametrize("mode", ["offline", "online"])
def test_offline_run_has_another_name_than_its_other_parts(
    mode: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    results = [Mock(), Mock()] if mode == "offline" else [Mock(), RuntimeError("timed out"), Mock()]
    client = Mock(Error=RuntimeError, Settings=None, init=Mock(side_effect=results))
    monkeypatch.setitem(sys.modules, "wandb", client)
    monkeypatch.setattr(wandb_run, "is_installed", lambda: True)
    monkeypatch.setattr(os, "environ", {"WANDB_MODE": mode})
    names = []
    for _ in range(2):
        WandbRun(print, str(tmp_path), id="run", name="tft-4").close()
        arguments = client.init.call_args.kwargs
        (tmp_path / f"wandb/offline-run-1-{arguments['id']}").mkdir(parents=True, exist_ok=True)
        names.append(arguments["name"])
    assert names[0] == "tft-4"
    assert names[1].startswith("tft-4 (from 2")


def test_failed_or_hung_wandb_call_is_reported_without_blocking_the_caller(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launcher.run.wandb_run.MAX_QUEUED_CALLS", 2)
    monkeypatch.setattr("launcher.run.wandb_run.CLOSE_TIMEOUT_SECONDS", 0.1)
    release = threading.Event()
    messages: list[str] = []

    class Run:
        def log(self, metrics: dict[str, Any], step: int) -> None:
            json.loads("a secret") if step == 0 else release.wait()

    monkeypatch.setattr(WandbRun, "_init_run", lambda self: setattr(self, "_run", Run()))
    run = WandbRun(messages.append, "/none")
    for step in (0, 1):
        run.log({}, step)
        while step == 0 and not messages:
            time.sleep(0.01)
    assert messages == ["W&B failed (JSONDecodeError), which does not affect training"]

    for step in range(5):
        run.log({}, step)
    run.close()
    assert messages[1:] == ["W&B is too slow; dropping some data", "W&B did not finish within 0 s"]
    release.set()


def test_warning_about_unused_wandb_login_gives_a_command_that_enables_logging(tmp_path: Path) -> None:
    login = tmp_path / "netrc"
    env = {"NETRC": str(login), "PATH": f"{Path(sys.executable).parent}:/usr/bin:/bin"}
    assert not unused_login_warning(env, is_configured=False)

    login.write_text("machine api.wandb.ai\n  login user\n  password secret\n")
    warning = unused_login_warning(env, is_configured=False)
    assert "secret" not in warning
    assert warning.endswith("export WANDB_MODE=online")
    assert is_enabled({**env, "WANDB_MODE": "online"})
    assert not unused_login_warning({**env, "WANDB_MODE": "online"}, is_configured=False)

    assert not unused_login_warning(env, is_configured=True)
    for name, text in {"WANDB_API_KEY": "k", "WANDB_MODE": "disabled", "WANDB_BASE_URL": "https://wandb.other"}.items():
        assert not unused_login_warning({**env, name: text}, is_configured=False)


@pytest.mark.parametrize("settings_file", ["wandb/settings", ".wandb/settings", "home/settings"])
def test_wandb_mode_is_read_from_settings_files_unless_environment_variable_sets_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, settings_file: str
) -> None:
    """`wandb offline` writes its file to the working directory or, in other versions, to the home directory."""
    monkeypatch.chdir(tmp_path)
    env = {"WANDB_CONFIG_DIR": str(tmp_path / "home")}
    env_with_key = {**env, "WANDB_API_KEY": "k"}
    (tmp_path / settings_file).parent.mkdir()
    assert (is_enabled(env), is_enabled(env_with_key), is_offline(env_with_key)) == (False, True, False)

    for mode, enabled, enabled_with_key, offline in (
        ("offline", True, True, True),
        ("online", False, True, False),
        ("disabled", False, False, False),
    ):
        (tmp_path / settings_file).write_text(f"[default]\nmode = {mode}\n")
        assert (is_enabled(env), is_enabled(env_with_key), is_offline(env)) == (enabled, enabled_with_key, offline)
        assert is_offline({**env, "WANDB_MODE": "offline"}), "the variable wins"
    (tmp_path / settings_file).write_text("this is no such file")
    assert not is_enabled(env)


def test_warning_about_unused_wandb_login_exports_the_url_of_a_self_hosted_server(tmp_path: Path) -> None:
    """`wandb login --host` writes the server's address to a settings file."""
    login = tmp_path / "netrc"
    login.write_text("machine wandb.example.org:8443\n  login user\n  password secret\n")
    env = {"NETRC": str(login), "WANDB_CONFIG_DIR": str(tmp_path)}
    assert not unused_login_warning(env, is_configured=False)
    (tmp_path / "settings").write_text("[default]\nbase_url = https://wandb.example.org:8443\n")
    assert "export WANDB_BASE_URL=https://wandb.example.org:8443 WANDB_MODE=online" in unused_login_warning(
        env, is_configured=False
    )


def test_wandb_run_id_and_name_get_a_suffix_except_in_the_first_group() -> None:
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
def test_wandb_project_variable_is_split_into_team_and_sanitized_project_name(
    project: str, team: str, name: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("WANDB_PROJECT", project)
    monkeypatch.setenv("WANDB_TEAM", "")
    sanitize_wandb_env()
    assert (os.environ["WANDB_TEAM"], os.environ["WANDB_PROJECT"]) == (team, name)
