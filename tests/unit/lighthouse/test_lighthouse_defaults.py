"""Commands that name no lighthouse."""

from __future__ import annotations

import getpass
import os
import socket
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.system import process_identity
from launcher.lighthouse import Address, LighthouseDir, lighthouse_defaults
from launcher.lighthouse.relay import Relay
from launcher.run import Outputs

HERE = "127.0.0.1"


@pytest.fixture
def outputs(tmp_path: Path) -> Outputs:
    return Outputs(tmp_path)


def publish(outputs: Outputs, port: int, *, with_run: bool = False) -> LighthouseDir:
    """A lighthouse that is up there."""
    url = f"http://{HERE}:{port}"
    folder = LighthouseDir.for_url(outputs, url)
    process = {"pid": os.getpid(), "identity": process_identity(os.getpid()), "user": getpass.getuser()}
    folder.publish(Address(url=url, host=socket.gethostname(), with_run=with_run, **process), "me")  # type: ignore[arg-type]
    return folder


def test_a_lighthouse_takes_the_next_port(outputs: Outputs, monkeypatch: pytest.MonkeyPatch) -> None:
    taken = Relay(lambda: None, name="me").port
    monkeypatch.setattr(lighthouse_defaults, "DEFAULT_PORT", taken)
    assert lighthouse_defaults.choose_port(outputs, HERE, "") > taken, "it belongs to another clone"

    publish(outputs, taken, with_run=True)
    assert lighthouse_defaults.choose_port(outputs, HERE, "") > taken, "`submit` has started that one for its run"

    publish(outputs, taken)
    assert lighthouse_defaults.choose_port(outputs, HERE, "") == taken, "jobs would not know which of two is theirs"


def test_the_lighthouse_that_is_meant_ends(outputs: Outputs) -> None:
    first, other, third = (LighthouseDir.for_url(outputs, f"http://{HERE}:{port}") for port in (1, 2, 3))
    assert lighthouse_defaults.choose_lighthouse_to_stop(outputs, first, "").path == first.path, (
        "to say that there is none"
    )

    publish(outputs, 1, with_run=True)
    publish(outputs, 2)
    assert lighthouse_defaults.choose_lighthouse_to_stop(outputs, first, "").path == other.path
    assert lighthouse_defaults.choose_lighthouse_to_stop(outputs, first, "login-1").path == first.path

    publish(outputs, 3)
    with pytest.raises(UsageError, match=rf"down --name {other.name}`, `.* down --name {third.name}`"):
        lighthouse_defaults.choose_lighthouse_to_stop(outputs, first, "")
    publish(outputs, 1)
    assert lighthouse_defaults.choose_lighthouse_to_stop(outputs, first, "").path == first.path
