"""Interfaces and names of this machine."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
from collections.abc import Iterator
from typing import Any

import pytest

from launcher.common import network
from launcher.common.errors import KitError, UsageError
from launcher.common.network import free_port, free_ports
from tests.support.paths import REPOSITORY

MACHINE = {"lo": "127.0.0.1", "docker0": "172.17.0.1", "eth0": "10.0.0.5", "eth1": "10.0.1.5", "ib0": "10.1.0.5"}


@pytest.fixture(autouse=True)
def _machine(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """A machine whose name is in no DNS."""

    def fail(*details: object) -> None:
        raise socket.gaierror(-2, "Name or service not known")

    monkeypatch.setattr(network, "_interface_addresses", lambda: MACHINE)
    monkeypatch.setattr("socket.getaddrinfo", fail)
    network.advertised_host.cache_clear()
    yield
    network.advertised_host.cache_clear()


@pytest.mark.parametrize(
    ("pattern", "names"),
    [
        ("eth1", "eth1"),
        ("eth", "eth0"),
        ("=ib0", "ib0"),
        ("^docker0,veth", "eth0"),
        ("^=eth0", "eth1"),
        ("ib0,ib0", "ib0,ib0"),
        ("bond0,ib", "ib0"),
    ],
)
def test_gloo_gets_the_interfaces_that_a_pattern_for_nccl_means(pattern: str, names: str) -> None:
    assert network.gloo_interfaces(pattern) == names


def test_an_interface_that_is_not_there_is_named_with_those_that_are() -> None:
    with pytest.raises(UsageError, match=r"bond0 .*eth1, ib0"):
        network.gloo_interfaces("bond0")


def test_a_machine_whose_name_nobody_knows_is_reached_by_its_address(monkeypatch: pytest.MonkeyPatch) -> None:
    assert network.advertised_host() == "10.0.0.5"
    assert network.advertised_host("ib") == "10.1.0.5"
    network.advertised_host.cache_clear()
    monkeypatch.setattr(network, "_interface_addresses", lambda: {"lo": "127.0.0.1"})
    with pytest.raises(KitError, match="does not resolve; add it to /etc/hosts"):
        network.advertised_host()


def test_a_name_that_is_known_is_used(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("socket.getaddrinfo", lambda *details: [])
    assert network.advertised_host() == socket.gethostname()


def test_free_ports_differ_and_nobody_listens_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "PORT_RANGE", range(20_000, 20_040))
    with socket.socket() as other:
        other.bind(("", free_port()))
        taken = other.getsockname()[1]
        found = free_ports(3)
    assert len({*found, taken}) == 4


def test_there_may_be_too_few_free_ports(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(network, "PORT_RANGE", range(20_000, 20_040))
    with pytest.raises(KitError, match="fewer than 41 free ports from 20000 to 20039"):
        free_ports(41)


class TestAddressOfThisMachineOnly:
    """On Ubuntu, the name of a machine often stands for 127.0.1.1."""

    @pytest.fixture
    def dns(self, monkeypatch: pytest.MonkeyPatch) -> dict[str, str]:
        """What names stand for. This machine reaches all others over eth1."""
        known = {socket.gethostname(): "127.0.1.1", "login": "10.0.1.9"}

        class Probe:
            def __init__(self, *details: object) -> None: ...

            def __enter__(self) -> Probe:
                return self

            def __exit__(self, *details: object) -> None: ...

            def connect(self, place: tuple[str, int]) -> None:
                self.address = "127.0.0.1" if place[0].startswith("127.") else MACHINE["eth1"]

            def getsockname(self) -> tuple[str, int]:
                return self.address, 4321

        def look_up(host: str, port: int | None, **details: object) -> list[Any]:
            if host not in known:
                raise socket.gaierror(-2, "Name or service not known")
            return [(socket.AF_INET, socket.SOCK_DGRAM, 17, "", (known[host], port))]

        monkeypatch.setattr("socket.getaddrinfo", look_up)
        monkeypatch.setattr("socket.socket", Probe)
        return known

    def test_gloo_gets_the_interface_that_leads_to_the_others(self, dns: dict[str, str]) -> None:
        assert network.gloo_interface_override("login") == "eth1"
        del dns[socket.gethostname()]
        assert network.gloo_interface_override("login") == "eth1", "without a name, gloo listens at 127.0.0.1"

    def test_gloo_chooses_by_itself_if_it_can(self, dns: dict[str, str]) -> None:
        assert network.gloo_interface_override("") == "", "all is on this machine"
        assert network.gloo_interface_override(socket.gethostname()) == "", "the same"
        assert network.gloo_interface_override("unknown") == ""

        dns[socket.gethostname()] = MACHINE["eth0"]
        assert network.gloo_interface_override("login") == ""


def test_a_kernel_without_ipv6_is_known(monkeypatch: pytest.MonkeyPatch) -> None:
    usual = socket.socket

    def refuse(family: int = socket.AF_INET, *more: Any) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(97, "Address family not supported by protocol")
        return usual(family, *more)

    monkeypatch.setattr(socket, "socket", refuse)
    assert not network.has_ipv6()


#: A connection whose other side cannot answer any more.
CUT = """
import socket, subprocess
from launcher.common.network import enable_keepalive
with socket.create_server(("127.0.0.1", 0)) as door:
    here, there = socket.create_connection(door.getsockname()), door.accept()[0]
enable_keepalive(here, 1.0)
subprocess.run(["ip", "link", "set", "lo", "down"], check=True)
here.recv(1)
"""


@pytest.mark.skipif(os.geteuid() != 0, reason="only root can make a network")
def test_a_connection_to_a_node_that_is_silent_ends() -> None:
    """As that of a node whose cable was pulled."""
    script = 'ip link set lo up && exec "$0" -c "$1"'
    words = ["unshare", "--net", "sh", "-c", script, sys.executable, CUT]
    done = subprocess.run(words, cwd=REPOSITORY, capture_output=True, text=True, timeout=30, check=False)
    assert "Connection timed out" in done.stderr
