"""Read the state of this node's InfiniBand and RoCE ports from sysfs."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

SYSFS_DIR = Path("/sys/class/infiniband")


class Port(NamedTuple):
    """One port of an RDMA device."""

    device: str
    """The device's name, such as mlx5_0."""
    is_infiniband: bool
    """False for RoCE."""
    is_active: bool
    was_unplugged: bool
    """Whether the link is down now, but has been up since the node booted."""


def read_ports() -> Iterator[Port]:
    for folder in sorted(SYSFS_DIR.glob("*/ports/*")):
        with contextlib.suppress(OSError):  # Not every device provides these files.
            is_active = "ACTIVE" in (folder / "state").read_text()
            was_unplugged = not is_active and int((folder / "counters/link_downed").read_text()) > 0
            yield Port(folder.parts[-3], "InfiniBand" in (folder / "link_layer").read_text(), is_active, was_unplugged)


def active_devices() -> set[str]:
    return {port.device for port in read_ports() if port.is_active}
