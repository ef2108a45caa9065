"""Simulate hosts with rate-limited links on one machine, to measure replica group traffic on a slow network.

::

    switch ── tbf ── link ── tbf ── eth0 of a host

Each host is a network namespace, and so is the switch. The kernel's token bucket (`tc … tbf`) limits both
directions of a link.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import subprocess
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

#: The address prefix of all hosts, which is invisible outside the namespaces.
SUBNET = "10.98.0"
#: From ``<linux/sched.h>``.
CLONE_NEWNET = 0x40000000


@dataclass(frozen=True, slots=True)
class Host:
    """A network namespace with one link."""

    name: str
    address: str
    switch: str
    port: str
    """The namespace and the interface at the other end of the link."""

    def set_congestion_control(self, algorithm: str) -> None:
        _ip("-n", self.name, "route", "change", f"{SUBNET}.0/24", "dev", "eth0", "congctl", algorithm)

    def scale_down_link(self, bytes_per_second: float) -> None:
        """Apply `scaled_link_commands` in both directions."""
        for namespace, interface in ((self.name, "eth0"), (self.switch, self.port)):
            _ip("netns", "exec", namespace, "sh", "-c", scaled_link_commands(interface, bytes_per_second))

    def enter(self) -> None:
        """Move this process to the host."""
        with open(f"/run/netns/{self.name}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter {self.name}")
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"


@contextlib.contextmanager
def hosts(count: int, megabits: int) -> Iterator[list[Host]]:
    """Create hosts whose links carry ``megabits`` Mbit/s in each direction, or 0 for no limit. Requires root."""
    prefix = f"tft{os.getpid()}"
    switch = f"{prefix}-switch"
    created = [Host(f"{prefix}-{number}", f"{SUBNET}.{number + 1}", switch, f"port{number}") for number in range(count)]
    # Deletes the namespaces when its input closes, even if this process is killed.
    cleaner = subprocess.Popen(
        [
            "sh",
            "-c",
            'read end; for name; do ip netns delete "$name"; done',
            "sh",
            switch,
            *(host.name for host in created),
        ],
        stdin=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        _ip("netns", "add", switch)
        _ip("-n", switch, "link", "add", "bridge", "type", "bridge")
        _ip("-n", switch, "link", "set", "bridge", "up")
        for host in created:
            _connect(host, megabits)
        yield created
    finally:
        cleaner.communicate(timeout=60)


def scaled_link_commands(device: str, bytes_per_second: float) -> str:
    """Return shell commands that slow a link to the speed of a scale model, with a queue that drops nothing.

    Small packets bypass that queue. Heartbeats and pings would otherwise wait for seconds, unlike on a fast link.
    """
    limit = f"rate {bytes_per_second:.0f}bps burst 64kb cburst 64kb quantum 65536"
    shorter_than_512_bytes = "u16 0 0xfe00 at 2"
    return f"""set -e
        tc qdisc replace dev {device} root handle 1: htb default 1
        tc class add dev {device} parent 1: classid 1:1 htb {limit}
        tc qdisc add dev {device} parent 1:1 pfifo limit 100000
        tc filter add dev {device} protocol ip u32 match {shorter_than_512_bytes} flowid 1:0"""


def _connect(host: Host, megabits: int) -> None:
    """Create a host's namespace, and connect it to the switch."""
    switch, port = host.switch, host.port
    _ip("netns", "add", host.name)
    _ip("-n", host.name, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", switch)
    _ip("-n", switch, "link", "set", port, "master", "bridge", "up")
    _ip("-n", host.name, "address", "add", f"{host.address}/24", "dev", "eth0")
    _ip("-n", host.name, "link", "set", "eth0", "up")
    _ip("-n", host.name, "link", "set", "lo", "up")
    for namespace, interface in ((host.name, "eth0"), (switch, port)) if megabits else ():
        limit = f"rate {megabits}mbit burst 1mb latency 100ms"
        _run(["tc", "-n", namespace, "qdisc", "add", "dev", interface, "root", "tbf", *limit.split()])


def _ip(*args: str) -> None:
    _run(["ip", *args])


def _run(argv: Sequence[str]) -> None:
    subprocess.run(argv, check=True, timeout=30)
