"""A heal uses the fastest network that works, between two network namespaces that two links connect."""

from __future__ import annotations

import ctypes
import multiprocessing
import os
import subprocess
from collections.abc import Callable, Iterator
from datetime import timedelta
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

import pytest
import torch

from launcher.common import network
from launcher.common.protocol import secret
from launcher.common.protocol.rank_settings import RankSettings
from launcher.train.membership import heal_paths, heal_transport
from launcher.train.membership.heal_paths import Link
from launcher.train.membership.heal_transport import HealTransport

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

CLONE_NEWNET = 0x40000000
#: The sender's addresses on the management network, which is its default, and on the second network.
DEFAULT, SECOND = "10.97.0.1", "10.97.1.1"
STATE_BYTES = 2 << 20
UNUSED = timedelta()


def run_node(pipe: Connection) -> None:
    """Enter a new network namespace, and then call the functions that arrive on ``pipe`` and send their results."""
    pipe.send(ctypes.CDLL(None).unshare(CLONE_NEWNET))
    while True:
        function, arguments = pipe.recv()
        try:
            pipe.send(function(*arguments))
        except Exception as error:
            pipe.send(error)


class Node:
    """A process with its own network namespace, which disappears with it."""

    def __init__(self) -> None:
        self._pipe, theirs = multiprocessing.Pipe()
        self.process = multiprocessing.get_context("fork").Process(target=run_node, args=[theirs], daemon=True)
        self.process.start()
        assert self._pipe.recv() == 0

    def call(self, function: Callable[..., Any], *arguments: Any) -> Any:
        self._pipe.send((function, arguments))
        assert self._pipe.poll(60)
        result = self._pipe.recv()
        if isinstance(result, Exception):
            raise result
        return result

    def sh(self, script: str) -> None:
        subprocess.run(["nsenter", f"--net=/proc/{self.process.pid}/ns/net", "sh", "-ec", script], check=True)

    def limit(self, interface: str, megabits: int) -> None:
        self.sh(f"tc qdisc replace dev {interface} root tbf rate {megabits}mbit burst 64kb latency 100ms")


@pytest.fixture
def nodes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[tuple[Node, Node]]:
    """Yield a sender and a receiver that share a secret, a slow network `eth0` and a fast network `ib0`."""
    if os.geteuid():
        pytest.skip("network namespaces need root")
    secret.create(tmp_path / "secret")
    monkeypatch.setenv("TFT_SECRET", str(tmp_path / "secret"))
    for name in ("TFT_INTERFACE", "TFT_INTERFACES", "GLOO_SOCKET_IFNAME"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setattr(heal_paths, "MIN_STATE_BYTES", STATE_BYTES)

    sender, receiver = Node(), Node()
    for subnet, name in enumerate(("eth0", "ib0")):
        sender.sh(f"ip link add {name} type veth peer name {name} netns {receiver.process.pid}")
        for number, node in enumerate((sender, receiver), 1):
            node.sh(f"ip address add 10.97.{subnet}.{number}/24 dev {name}; ip link set {name} up; ip link set lo up")
    sender.limit("eth0", 40)
    yield sender, receiver
    for node in (sender, receiver):
        node.process.kill()
        node.process.join()


def expected_state() -> torch.Tensor:
    return torch.arange(STATE_BYTES // 4, dtype=torch.int32)


def offer(env: dict[str, str]) -> str:
    os.environ.update(env)
    transport = HealTransport(DEFAULT, RankSettings.from_env())
    transport.send_checkpoint([1], 5, expected_state(), UNUSED)
    return transport.metadata()


def receive(metadata: str) -> str:
    """Heal, and return the address from which the state came."""
    transport = HealTransport("10.97.0.2", RankSettings.from_env())
    assert transport.recv_checkpoint(0, metadata, 5, UNUSED).equal(expected_state())
    return transport.latest_download.address


def heal(sender: Node, receiver: Node, **env: str) -> Any:
    return receiver.call(receive, sender.call(offer, env))


def sent_bytes(node: Node, interface: str) -> int:
    lines = Path(f"/proc/{node.process.pid}/net/dev").read_text().splitlines()
    return next(int(line.split()[9]) for line in lines if line.split()[0] == f"{interface}:")


def test_heal_uses_the_faster_network(nodes: tuple[Node, Node]) -> None:
    assert heal(*nodes) == SECOND
    assert sent_bytes(nodes[0], "eth0") < STATE_BYTES < sent_bytes(nodes[0], "ib0")


def test_heal_stays_on_the_default_network_if_that_is_faster(nodes: tuple[Node, Node]) -> None:
    nodes[0].limit("ib0", 4)
    assert heal(*nodes) == DEFAULT


@pytest.mark.parametrize("variable", ["TFT_INTERFACE", "TFT_INTERFACES", "GLOO_SOCKET_IFNAME"])
def test_heal_stays_on_the_interface_that_the_user_chose(nodes: tuple[Node, Node], variable: str) -> None:
    assert heal(*nodes, **{variable: "eth0"}) == DEFAULT
    assert sent_bytes(nodes[0], "ib0") < 10_000


@pytest.mark.parametrize(
    "fault",
    [
        "ip address flush dev ib0",  # The receiver has no route.
        f"ip neighbor replace {SECOND} lladdr 02:00:00:00:00:01 dev ib0",  # Packets vanish.
        f"ip address flush dev ib0; ip address add {SECOND}/24 dev ib0",  # Both nodes have the address.
    ],
)
def test_heal_falls_back_if_the_faster_network_is_unreachable(nodes: tuple[Node, Node], fault: str) -> None:
    nodes[1].sh(fault)
    assert heal(*nodes) == DEFAULT


def test_heal_falls_back_if_the_faster_network_drops_large_packets(nodes: tuple[Node, Node]) -> None:
    nodes[0].sh("tc qdisc add dev ib0 root tbf rate 1gbit burst 1000 latency 100ms")
    assert heal(*nodes) == DEFAULT


def cut_link_after_probes() -> None:
    find = heal_paths.find_fastest_address

    def find_and_cut(*arguments: Any) -> str:
        assert find(*arguments) == SECOND
        subprocess.run(["ip", "link", "set", "ib0", "down"], check=True)
        return SECOND

    heal_paths.find_fastest_address = find_and_cut  # type: ignore[assignment]


def test_heal_falls_back_if_the_faster_network_fails_after_its_probe(nodes: tuple[Node, Node]) -> None:
    nodes[1].call(cut_link_after_probes)
    assert heal(*nodes) == DEFAULT


def connect_directly(port: int, run_secret: bytes) -> None:
    heal_transport.send_request((SECOND, port), "5", run_secret, is_direct=True).close()


def test_heal_sender_requires_run_secret_on_its_additional_addresses(nodes: tuple[Node, Node], tmp_path: Path) -> None:
    port = int(nodes[0].call(offer, {}).rpartition(":")[2])
    nodes[1].call(connect_directly, port, secret.read(tmp_path / "secret"))
    with pytest.raises(ConnectionError, match="failed to authenticate"):
        nodes[1].call(connect_directly, port, b"another run")


def test_heal_sender_offers_default_and_private_addresses_and_spreads_ranks_over_fastest_links(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    fast = {"10.1.0.1": 400_000, "10.2.0.1": 400_000}
    monkeypatch.setattr(network, "link_speeds", lambda: {"10.0.0.1": 1000, "10.3.0.1": 25_000, "11.0.0.1": 1, **fast})
    monkeypatch.setattr(heal_paths, "is_interface_chosen_by_user", lambda settings: False)
    chosen = []
    for rank in range(4):
        monkeypatch.setenv("LOCAL_RANK", str(rank))
        links = heal_paths.offered_links("10.0.0.1", RankSettings())
        assert links[0] == Link("10.0.0.1", 1000)
        assert {link.address for link in links[1:]} == {"10.3.0.1", *fast}
        chosen.append(heal_paths.choose_link(dict.fromkeys(links, 1e9)).address)
    assert chosen == [*fast, *fast]


def test_heal_link_choice_uses_nominal_speed_only_if_measurements_are_similar() -> None:
    default, other = Link("10.0.0.1", 25_000), Link("10.1.0.1", 400_000)
    assert heal_paths.choose_link({default: 2e9, other: 1.5e9}) == other
    assert heal_paths.choose_link({default: 2e9, other: 1e8}) == default
    assert heal_paths.choose_link({default: 0.0, other: 0.0}) == default
