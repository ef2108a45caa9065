"""Connect the hosts of `links.py` by a second network that delays every packet, on kernels without netem.

Each host gets a TUN device, and a process forwards the packets between the devices.
"""

from __future__ import annotations

import fcntl
import os
import select
import struct
import subprocess
import time
from collections import deque
from collections.abc import Sequence
from multiprocessing.synchronize import Event

from benchmarks.support.links import Host

INTERFACE, SUBNET = "delayed0", "10.99.0"
#: From ``<linux/if_tun.h>``.
TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x1, 0x1000
#: The offset of the destination address's last byte in an IPv4 packet.
DESTINATION_OFFSET = 19


def forward_packets(hosts: Sequence[Host], seconds: float, ready: Event) -> None:
    """Create the network, set ``ready``, and deliver each packet after ``seconds`` until this process is killed."""
    devices = {number: _create_device(host, number) for number, host in enumerate(hosts, 1)}
    ready.set()
    in_flight: deque[tuple[float, bytes]] = deque()
    while True:
        timeout = max(0.0, in_flight[0][0] - time.monotonic()) if in_flight else 1.0
        readable, _, _ = select.select(devices.values(), [], [], timeout)
        for device in readable:
            packet = os.read(device, 1 << 16)
            is_ipv4 = packet[0] >> 4 == 4
            if is_ipv4 and packet[DESTINATION_OFFSET] in devices:
                in_flight.append((time.monotonic() + seconds, packet))
        while in_flight and in_flight[0][0] <= time.monotonic():
            _, packet = in_flight.popleft()
            os.write(devices[packet[DESTINATION_OFFSET]], packet)


def _create_device(host: Host, number: int) -> int:
    """Move this process to ``host``, create the host's device, and return its file descriptor."""
    host.enter()
    device = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", INTERFACE.encode(), IFF_TUN | IFF_NO_PI))
    subprocess.run(["ip", "address", "add", f"{SUBNET}.{number}/24", "dev", INTERFACE], check=True, timeout=30)
    subprocess.run(["ip", "link", "set", INTERFACE, "up"], check=True, timeout=30)
    return device
