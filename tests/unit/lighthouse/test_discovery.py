"""Tests of choosing the lighthouse for a run."""

from __future__ import annotations

import getpass
import os
import socket
from datetime import timedelta
from pathlib import Path

import pytest

from launcher.common.network import free_port
from launcher.common.protocol.torchft_adapter import load_native_module
from launcher.lighthouse import Address, LighthouseDir, discovery
from launcher.lighthouse.client import parse_url, status_problem
from launcher.lighthouse.discovery import NoLighthouseError, discover_lighthouse, find_idle_lighthouse
from launcher.lighthouse.relay import Relay
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm
from tests.support.fake_commands import FakeRun
from tests.support.waiting import eventually


@pytest.fixture
def urls(tmp_path: Path) -> list[str]:
    """The URLs of two published lighthouses."""
    urls = [f"http://127.0.0.1:{Relay(lambda: None, name=name).port}" for name in ("one", "two")]
    for url, name in zip(urls, ("one", "two"), strict=True):
        address = Address(url=url, host="login", pid=1, identity="", user=getpass.getuser())
        LighthouseDir.for_url(Outputs(tmp_path), url).publish(address, name)
    return urls


def test_missing_lighthouse_error_explains_how_to_start_one(tmp_path: Path) -> None:
    with pytest.raises(NoLighthouseError, match="lighthouse up --detach"):
        discover_lighthouse(Outputs(tmp_path), "")


def test_error_about_an_unreachable_requested_lighthouse_names_the_variable(tmp_path: Path) -> None:
    with pytest.raises(NoLighthouseError, match=r"cannot be reached.*unset TORCHFT_LIGHTHOUSE"):
        discover_lighthouse(Outputs(tmp_path), f"http://127.0.0.1:{free_port()}")


def test_plain_torchft_lighthouse_at_default_url_is_used_only_if_it_responds_and_is_idle(tmp_path: Path) -> None:
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    url = f"http://127.0.0.1:{parse_url(server.address())[1]}"
    assert discover_lighthouse(Outputs(tmp_path), "", print, url)[0] == url

    client = load_native_module().LighthouseClient(url, timedelta(seconds=20))
    client.heartbeat("replica_0:of-another-run", timedelta(seconds=20))
    with pytest.raises(NoLighthouseError, match=f"and the one at {url} serves another run"):
        discover_lighthouse(Outputs(tmp_path), "", print, url)

    server.shutdown()  # returns before the port is closed
    eventually(lambda: "refused" in (status_problem(url) or ""), 20, "the port is closed", 0.01)
    with pytest.raises(NoLighthouseError, match=f"and none responds at {url} .Connection refused"):
        discover_lighthouse(Outputs(tmp_path), "", print, url)


@pytest.mark.parametrize("is_requested", [False, True])
def test_lighthouse_of_another_outputs_directory_is_rejected_because_its_secret_is_there(
    tmp_path: Path, is_requested: bool
) -> None:
    url = f"http://127.0.0.1:{Relay(lambda: None, name='one').port}"
    with pytest.raises(NoLighthouseError, match="belongs to another outputs directory"):
        discover_lighthouse(Outputs(tmp_path), url if is_requested else "", print, url)


def test_discovery_selects_one_of_several_lighthouses_unless_a_url_is_given(tmp_path: Path, urls: list[str]) -> None:
    assert discover_lighthouse(Outputs(tmp_path), "")[0] == min(urls)
    assert discover_lighthouse(Outputs(tmp_path), urls[1])[0] == urls[1]


def test_discovery_skips_lighthouse_whose_address_was_withdrawn(tmp_path: Path, urls: list[str]) -> None:
    folder = LighthouseDir.for_url(Outputs(tmp_path), urls[1])
    folder.withdraw(folder.latest_generation())
    assert discover_lighthouse(Outputs(tmp_path), "")[0] == urls[0]


def test_discovery_prefers_own_lighthouse_and_falls_back_to_another_users_with_a_warning(
    tmp_path: Path, urls: list[str]
) -> None:
    outputs = Outputs(tmp_path)
    alice_lighthouse, own = (LighthouseDir.for_url(outputs, url) for url in urls)
    alice_lighthouse.publish(Address(url=urls[0], host="login", pid=1, identity="", user="alice"), "one")
    messages: list[str] = []
    assert (discover_lighthouse(outputs, "", messages.append)[0], messages) == (urls[1], [])

    own.withdraw(own.latest_generation())
    assert discover_lighthouse(outputs, "", messages.append)[0] == urls[0]
    assert messages == ["the lighthouse belongs to alice; its guardian cannot restart other users' replica groups"]


def test_discovery_prefers_another_users_live_lighthouse_over_own_dead_one(tmp_path: Path, urls: list[str]) -> None:
    outputs = Outputs(tmp_path)
    alice_lighthouse = Address(url=urls[0], host="login", pid=1, identity="", user="alice")
    LighthouseDir.for_url(outputs, urls[0]).publish(alice_lighthouse, "one")
    messages: list[str] = []
    with socket.socket() as killed:  # The port is bound, but nothing listens on it.
        killed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{killed.getsockname()[1]}"
        own = Address(url=url, host="login", pid=1, identity="", user=getpass.getuser())
        LighthouseDir.for_url(outputs, urls[1]).publish(own)
        assert discover_lighthouse(outputs, "", messages.append)[0] == urls[0]
    assert [line[:33] for line in messages] == ["the lighthouse belongs to alice; "]


def test_discovery_skips_unreadable_lighthouse_directory(
    tmp_path: Path, urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    unreadable_path = LighthouseDir.for_url(Outputs(tmp_path), urls[0]).path
    listdir = os.listdir

    def refuse(path: Path) -> list[str]:
        if path == unreadable_path:
            raise PermissionError(13, "Permission denied", str(path))
        return listdir(path)

    monkeypatch.setattr(os, "listdir", refuse)
    assert discover_lighthouse(Outputs(tmp_path), "")[0] == urls[1]


def test_lighthouse_is_found_by_a_host_alias(tmp_path: Path, urls: list[str]) -> None:
    messages: list[str] = []
    other_name = urls[0].replace("127.0.0.1", "localhost") + "/"
    url, folder = discover_lighthouse(Outputs(tmp_path), other_name, messages.append)
    assert (url, folder.address() is not None, messages) == (urls[0], True, [])


def test_explicit_lighthouse_url_unknown_to_outputs_directory_is_used_with_a_no_guardian_warning(
    tmp_path: Path, lighthouse_url: str
) -> None:
    messages: list[str] = []
    url = lighthouse_url
    assert discover_lighthouse(Outputs(tmp_path), url, messages.append)[0] == url
    (message,) = messages
    assert message.startswith(f"using the lighthouse at {url} without a guardian")
    assert "lighthouse up`" in message


def test_find_idle_lighthouse_returns_claimed_lighthouse_only_after_its_run_ends(
    tmp_path: Path, urls: list[str], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "status_problem", lambda url: None)
    for number, url in enumerate(urls, start=7):
        LighthouseDir.for_url(Outputs(tmp_path), url).claim(number, "hsdp", Slurm(fake_run))

    fake_run.on("squeue", out="".join(f"{n}|{n}|0|RUNNING|w|N/A|(null)|main|None\n" for n in (7, 8)))
    assert find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run)) is None

    fake_run.on("squeue", out="")
    idle_lighthouse = find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run))
    assert idle_lighthouse is not None
    assert idle_lighthouse[0] in urls


def test_find_idle_lighthouse_skips_stale_address_whose_port_another_lighthouse_now_uses(
    tmp_path: Path, urls: list[str], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "status_problem", lambda url: None)
    killed = Address(url=urls[0], host="login", pid=1, identity="", user=getpass.getuser())
    LighthouseDir.for_url(Outputs(tmp_path), urls[0]).publish(killed, "killed")
    idle_lighthouse = find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run))
    assert idle_lighthouse is not None
    assert idle_lighthouse[0] == urls[1]
