"""Tests of the defaults for commands that do not specify a lighthouse."""

from __future__ import annotations

import getpass
import os
import socket
from pathlib import Path

import pytest

from launcher.cli.core_commands import lighthouse_down
from launcher.common.errors import UsageError
from launcher.common.system import process_identity
from launcher.lighthouse import Address, LighthouseDir, lighthouse_commands
from launcher.lighthouse.relay import Relay
from launcher.run.directory import Outputs

HOST = "127.0.0.1"


@pytest.fixture
def outputs(tmp_path: Path) -> Outputs:
    return Outputs(tmp_path)


def publish(outputs: Outputs, port: int, *, with_run: bool = False) -> LighthouseDir:
    """Publish a running lighthouse on ``port``."""
    url = f"http://{HOST}:{port}"
    folder = LighthouseDir.for_url(outputs, url)
    process = {"pid": os.getpid(), "identity": process_identity(os.getpid()), "user": getpass.getuser()}
    folder.publish(Address(url=url, host=socket.gethostname(), with_run=with_run, **process), "me")  # type: ignore[arg-type]
    return folder


def test_default_lighthouse_port_skips_used_port_unless_own_reusable_lighthouse_holds_it(
    outputs: Outputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    used_port = Relay(lambda: None, name="me").port
    monkeypatch.setattr(lighthouse_commands, "DEFAULT_PORT", used_port)
    assert lighthouse_commands.choose_port(outputs, HOST, "") > used_port, "the port belongs to another clone"

    publish(outputs, used_port, with_run=True)
    assert lighthouse_commands.choose_port(outputs, HOST, "") > used_port, (
        "`submit` started this lighthouse for a single run"
    )

    publish(outputs, used_port)
    assert lighthouse_commands.choose_port(outputs, HOST, "") == used_port, (
        "jobs could not choose between two lighthouses"
    )


def test_lighthouse_down_selects_default_or_only_reusable_lighthouse_and_rejects_ambiguity(outputs: Outputs) -> None:
    first, second, third = (LighthouseDir.for_url(outputs, f"http://{HOST}:{port}") for port in (1, 2, 3))
    assert lighthouse_commands.choose_lighthouse_to_stop(outputs, first, "").path == first.path, (
        "the default is returned, so that the command can report that it is not running"
    )

    publish(outputs, 1, with_run=True)
    publish(outputs, 2)
    assert lighthouse_commands.choose_lighthouse_to_stop(outputs, first, "").path == second.path
    assert lighthouse_commands.choose_lighthouse_to_stop(outputs, first, "login-1").path == first.path

    publish(outputs, 3)
    with pytest.raises(UsageError, match=rf"down --name {second.name}`, `.* down --name {third.name}`"):
        lighthouse_commands.choose_lighthouse_to_stop(outputs, first, "")
    publish(outputs, 1)
    assert lighthouse_commands.choose_lighthouse_to_stop(outputs, first, "").path == first.path


def test_lighthouse_down_names_the_login_node_that_has_the_lighthouse(
    outputs: Outputs, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(socket, "gethostname", lambda: "login-7")
        folder = publish(outputs, 1)
    lighthouse_down(outputs.root)
    assert "was started on login-7; to stop it, run this command there" in capsys.readouterr().out
    assert folder.address() is not None
