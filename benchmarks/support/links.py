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

#: What the addresses of all hosts begin with. Nothing outside the namespaces sees them.
SUBNET = "10.98.0"
#: Of ``<linux/sched.h>``.
CLONE_NEWNET = 0x40000000


@dataclass(frozen=True, slots=True)
class Host:
    """A network namespace with one link."""

    name: str
    address: str

    def command(self, *argv: str) -> list[str]:
        """What runs a program on this host."""
        return ["nsenter", f"--net=/run/netns/{self.name}", *argv]

    def enter(self) -> None:
        """Move this process to the host."""
        with open(f"/run/netns/{self.name}") as namespace:
            if ctypes.CDLL(None, use_errno=True).setns(namespace.fileno(), CLONE_NEWNET):
                raise OSError(ctypes.get_errno(), f"cannot enter {self.name}")
        os.environ["GLOO_SOCKET_IFNAME"] = "eth0"


@contextlib.contextmanager
def hosts(count: int, megabits: int) -> Iterator[list[Host]]:
    """Make hosts whose links carry so many megabits a second in each direction; 0: as many as the machine can. Root."""
    prefix = f"tft{os.getpid()}"
    made = [Host(f"{prefix}-{number}", f"{SUBNET}.{number + 1}") for number in range(count)]
    switch = f"{prefix}-switch"
    # Deletes them when its input ends: also if this process is killed.
    cleaner = subprocess.Popen(
        [
            "sh",
            "-c",
            'read end; for name; do ip netns delete "$name"; done',
            "sh",
            switch,
            *(host.name for host in made),
        ],
        stdin=subprocess.PIPE,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
    )
    try:
        _ip("netns", "add", switch)
        _ip("-n", switch, "link", "add", "bridge", "type", "bridge")
        _ip("-n", switch, "link", "set", "bridge", "up")
        for number, host in enumerate(made):
            _join(host, switch, f"port{number}", megabits)
        yield made
    finally:
        cleaner.communicate(timeout=60)


def _join(host: Host, switch: str, port: str, megabits: int) -> None:
    """Give a host its link."""
    _ip("netns", "add", host.name)
    _ip("-n", host.name, "link", "add", "eth0", "type", "veth", "peer", "name", port, "netns", switch)
    _ip("-n", switch, "link", "set", port, "master", "bridge", "up")
    _ip("-n", host.name, "address", "add", f"{host.address}/24", "dev", "eth0")
    _ip("-n", host.name, "link", "set", "eth0", "up")
    _ip("-n", host.name, "link", "set", "lo", "up")
    for place, interface in ((host.name, "eth0"), (switch, port)) if megabits else ():
        limit = f"rate {megabits}mbit burst 1mb latency 100ms"
        _run(["tc", "-n", place, "qdisc", "add", "dev", interface, "root", "tbf", *limit.split()])


def _ip(*words: str) -> None:
    _run(["ip", *words])


def _run(argv: Sequence[str]) -> None:
    subprocess.run(argv, check=True, timeout=30)
