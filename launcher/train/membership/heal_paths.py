"""Choose the network over which a rank receives a heal.

A node's host name often resolves to a slow management network, although the node also has a fast interface, such as
IP over InfiniBand. The sender therefore lists its other addresses, and the receiver probes each of them.
"""

from __future__ import annotations

import ipaddress
import os
import socket
import time
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import NamedTuple

from launcher.common import network
from launcher.common.protocol.rank_settings import RankSettings

#: A smaller state is received from the default address, because measuring the others would take longer than it saves.
MIN_STATE_BYTES = 16 << 20
#: Timeout for connecting to an address, and for each read from it.
PROBE_TIMEOUT_SECONDS = 1.0
#: A probe ends after this time or this many bytes.
PROBE_SECONDS, PROBE_BYTES = 0.1, 32 << 20
#: Measured speeds within this factor count as equal. A probe is noisy, and one connection cannot fill a fast link.
SPEED_TOLERANCE = 2.0

OpenProbe = Callable[[str], socket.socket]
"""Connects to the sender at an address and requests `PROBE_BYTES` of filler, or raises OSError."""


class Link(NamedTuple):
    """An address of the sender, with the nominal speed of its interface in Mbit/s, or 0 if that is unknown."""

    address: str
    megabits: int = 0


def is_interface_chosen_by_user(settings: RankSettings) -> bool:
    """Return True if the user has set ``interface``, ``interfaces`` or GLOO_SOCKET_IFNAME for this rank."""
    if settings.interface or settings.interfaces:
        return True
    gloo_interface = os.environ.get("GLOO_SOCKET_IFNAME", "")
    return gloo_interface not in ("", network.gloo_interface_override(os.environ.get("SLURM_SUBMIT_HOST", "")))


def offered_links(host: str, settings: RankSettings) -> list[Link]:
    """Return the addresses from which a peer may receive this rank's state, starting with the default, ``host``.

    Public addresses are omitted, because the transfer is not encrypted. Each local rank lists the other addresses in a
    different order, which spreads the ranks over equally fast interfaces.
    """
    if is_interface_chosen_by_user(settings):
        return [Link(host)]
    speeds = network.link_speeds()
    host_addresses = network.resolve_addresses(host)
    default = Link(host, max((speeds.get(address, 0) for address in host_addresses), default=0))
    others = [
        Link(address, megabits)
        for address, megabits in sorted(speeds.items())
        if address not in host_addresses and not ipaddress.ip_address(address).is_global
    ]
    return [default, *_rotate_equal_links(others, int(os.environ.get("LOCAL_RANK", "0")))]


def _rotate_equal_links(links: Sequence[Link], places: int) -> list[Link]:
    """Return ``links`` with those of each nominal speed rotated by ``places``."""
    rotated = []
    for megabits in sorted({link.megabits for link in links}):
        equal = [link for link in links if link.megabits == megabits]
        first = places % len(equal)
        rotated += [*equal[first:], *equal[:first]]
    return rotated


def find_fastest_address(links: Sequence[Link], open_probe: OpenProbe) -> str:
    """Probe the sender's ``links``, and return the fastest address that works, or else the default, which is the first.

    Addresses that this node has too, such as that of a container bridge, cannot lead to another node and are skipped.
    """
    default, *others = links
    own_addresses = network.link_speeds()
    others = [link for link in others if link.address not in own_addresses]
    if not others:
        return default.address

    # Wait for unreachable addresses in parallel, but measure one at a time, because the probes share the CPU.
    with ThreadPoolExecutor(len(others)) as pool:
        responses = pool.map(lambda link: is_reachable(link.address, open_probe), others)
        reachable = [link for link, responds in zip(others, responses, strict=True) if responds]
    if not reachable:
        return default.address
    return choose_link({link: measure_speed(link.address, open_probe) for link in (default, *reachable)}).address


def choose_link(speeds: dict[Link, float]) -> Link:
    """Return the first link with the highest nominal speed, of those whose measured speed is close to the best."""
    required = max(speeds.values()) / SPEED_TOLERANCE
    if not required:  # Every probe failed.
        return next(iter(speeds))
    return max((link for link, speed in speeds.items() if speed >= required), key=lambda link: link.megabits)


def is_reachable(address: str, open_probe: OpenProbe) -> bool:
    """Return True if the sender accepts a probe at ``address`` and starts to respond."""
    try:
        with open_probe(address) as connection:
            return bool(connection.recv(1))
    except OSError:
        return False


def measure_speed(address: str, open_probe: OpenProbe) -> float:
    """Return the bytes per second of a short transfer from ``address``, or 0 if it fails.

    A transfer also reveals a path that drops only large packets, for example because of mismatched MTUs.
    """
    buffer = bytearray(1 << 20)
    received = 0
    try:
        with open_probe(address) as connection:
            started = time.monotonic()
            while not received or (received < PROBE_BYTES and time.monotonic() - started < PROBE_SECONDS):
                if not (count := connection.recv_into(buffer)):
                    return 0.0
                received += count
            return received / (time.monotonic() - started)
    except OSError:
        return 0.0
