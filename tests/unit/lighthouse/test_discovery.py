"""Which lighthouse a run finds."""

from __future__ import annotations

import getpass
import os
import socket
import time
from datetime import timedelta
from pathlib import Path

import pytest

from launcher.common.errors import UsageError
from launcher.common.torchft_adapter import load_native_module
from launcher.lighthouse import Address, LighthouseDir, discovery
from launcher.lighthouse.client import parse_url, status_problem
from launcher.lighthouse.discovery import NoLighthouseError, discover_lighthouse, find_idle_lighthouse
from launcher.lighthouse.relay import Relay
from launcher.run import Outputs
from launcher.slurm import Slurm
from tests.support.fake_commands import FakeRun


@pytest.fixture
def urls(tmp_path: Path) -> list[str]:
    """Two lighthouses that are published."""
    urls = [f"http://127.0.0.1:{Relay(lambda: None, name=name).port}" for name in ("one", "two")]
    for url, name in zip(urls, ("one", "two"), strict=True):
        address = Address(url=url, host="login", pid=1, identity="", user=getpass.getuser())
        LighthouseDir.for_url(Outputs(tmp_path), url).publish(address, name)
    return urls


def test_without_a_lighthouse_it_is_said_how_to_start_one(tmp_path: Path) -> None:
    with pytest.raises(NoLighthouseError, match="lighthouse up --detach"):
        discover_lighthouse(Outputs(tmp_path), "")


def test_without_a_published_lighthouse_one_of_torchft_is_taken_if_no_other_run_uses_it(tmp_path: Path) -> None:
    server = load_native_module().LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    url = f"http://127.0.0.1:{parse_url(server.address())[1]}"
    assert discover_lighthouse(Outputs(tmp_path), "", print, url)[0] == url

    client = load_native_module().LighthouseClient(url, timedelta(seconds=20))
    client.heartbeat("replica_0:of-another-run", timedelta(seconds=20))
    with pytest.raises(NoLighthouseError, match=f"and the one at {url} serves another run"):
        discover_lighthouse(Outputs(tmp_path), "", print, url)

    server.shutdown()  # returns before the port is closed
    deadline = time.monotonic() + 20
    while "refused" not in status_problem(url) and time.monotonic() < deadline:
        time.sleep(0.01)
    with pytest.raises(NoLighthouseError, match=f"and none responds at {url} .Connection refused"):
        discover_lighthouse(Outputs(tmp_path), "", print, url)


def test_a_lighthouse_of_another_folder_is_not_taken(tmp_path: Path, lighthouse_url: str) -> None:
    relay = Relay(lambda: socket.create_connection(parse_url(lighthouse_url)), name="one")
    with pytest.raises(NoLighthouseError, match="serves another run"):
        discover_lighthouse(Outputs(tmp_path), "", print, f"http://127.0.0.1:{relay.port}")


def test_several_published_lighthouses_need_a_choice(tmp_path: Path, urls: list[str]) -> None:
    with pytest.raises(UsageError, match="several lighthouses"):
        discover_lighthouse(Outputs(tmp_path), "")
    assert discover_lighthouse(Outputs(tmp_path), urls[1])[0] == urls[1]


def test_the_only_lighthouse_that_is_up_is_taken(tmp_path: Path, urls: list[str]) -> None:
    folder = LighthouseDir.for_url(Outputs(tmp_path), urls[1])
    folder.withdraw(folder.latest_generation())
    assert discover_lighthouse(Outputs(tmp_path), "")[0] == urls[0]


def test_a_lighthouse_of_this_user_is_better_than_that_of_another_one(tmp_path: Path, urls: list[str]) -> None:
    outputs = Outputs(tmp_path)
    of_alice, own = (LighthouseDir.for_url(outputs, url) for url in urls)
    of_alice.publish(Address(url=urls[0], host="login", pid=1, identity="", user="alice"), "one")
    said: list[str] = []
    assert (discover_lighthouse(outputs, "", said.append)[0], said) == (urls[1], [])

    own.withdraw(own.latest_generation())
    assert discover_lighthouse(outputs, "", said.append)[0] == urls[0]
    assert said == ["the lighthouse belongs to alice; its guardian cannot restart other users' replica groups"]


def test_a_lighthouse_of_another_user_is_better_than_one_that_was_killed(tmp_path: Path, urls: list[str]) -> None:
    outputs = Outputs(tmp_path)
    of_alice = Address(url=urls[0], host="login", pid=1, identity="", user="alice")
    LighthouseDir.for_url(outputs, urls[0]).publish(of_alice, "one")
    said: list[str] = []
    with socket.socket() as killed:  # it has a port, and does not listen
        killed.bind(("127.0.0.1", 0))
        url = f"http://127.0.0.1:{killed.getsockname()[1]}"
        own = Address(url=url, host="login", pid=1, identity="", user=getpass.getuser())
        LighthouseDir.for_url(outputs, urls[1]).publish(own)
        assert discover_lighthouse(outputs, "", said.append)[0] == urls[0]
    assert [line[:33] for line in said] == ["the lighthouse belongs to alice; "]


def test_a_lighthouse_that_another_user_keeps_closed_is_left_out(
    tmp_path: Path, urls: list[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    closed = LighthouseDir.for_url(Outputs(tmp_path), urls[0]).path
    listdir = os.listdir

    def refuse(path: Path) -> list[str]:
        if path == closed:
            raise PermissionError(13, "Permission denied", str(path))
        return listdir(path)

    monkeypatch.setattr(os, "listdir", refuse)
    assert discover_lighthouse(Outputs(tmp_path), "")[0] == urls[1]


def test_a_lighthouse_is_found_by_any_name_of_its_machine(tmp_path: Path, urls: list[str]) -> None:
    said: list[str] = []
    other_name = urls[0].replace("127.0.0.1", "localhost") + "/"
    url, folder = discover_lighthouse(Outputs(tmp_path), other_name, said.append)
    assert (url, folder.address() is not None, said) == (urls[0], True, [])


def test_a_lighthouse_that_is_not_published_has_no_guardian(tmp_path: Path) -> None:
    said: list[str] = []
    url = f"http://127.0.0.1:{Relay(lambda: None, name='of another folder').port}"
    assert discover_lighthouse(Outputs(tmp_path), url, said.append)[0] == url
    assert said == [f"the lighthouse {url} is not published here, so the run has no guardian"]


def test_a_lighthouse_whose_run_has_ended_is_free(
    tmp_path: Path, urls: list[str], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "status_problem", lambda url: "")
    for number, url in enumerate(urls, start=7):
        LighthouseDir.for_url(Outputs(tmp_path), url).claim(number, "hsdp", Slurm(fake_run))

    fake_run.on("squeue", out="".join(f"{n}|{n}|0|RUNNING|w|N/A|(null)|main|None\n" for n in (7, 8)))
    assert find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run)) is None

    fake_run.on("squeue", out="")
    found = find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run))
    assert found is not None
    assert found[0] in urls


def test_a_lighthouse_of_somebody_else_at_the_port_of_a_killed_one_is_not_free(
    tmp_path: Path, urls: list[str], fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(discovery, "status_problem", lambda url: "")
    killed = Address(url=urls[0], host="login", pid=1, identity="", user=getpass.getuser())
    LighthouseDir.for_url(Outputs(tmp_path), urls[0]).publish(killed, "killed")
    found = find_idle_lighthouse(Outputs(tmp_path), Slurm(fake_run))
    assert found is not None
    assert found[0] == urls[1]
