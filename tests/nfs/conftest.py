"""The `cluster` fixture: Slurm on real NFS, with a separate kernel and file cache for each node."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from tests.nfs.cluster import NfsCluster
from tests.support.privileges import (
    NAMESPACES,
    OTHER_USERS,
    SLURM,
    require,
)
from tests.system_packages import install_system_packages

PACKAGES = ("user-mode-linux", "nfs-kernel-server", "kmod", "socat", "iproute2")
PROGRAMS = ("linux.uml", "exportfs", "mount.nfs", "modprobe", "socat")


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NfsCluster]:
    """Start a cluster with as many workers as the test module's ``WORKERS``."""
    require(OTHER_USERS, SLURM, NAMESPACES)
    install_system_packages(PACKAGES, PROGRAMS)
    cluster = NfsCluster(tmp_path_factory.mktemp("nfs") / "cluster")
    try:
        cluster.control("up", str(request.module.WORKERS))
        yield cluster
    finally:
        cluster.control("down")
