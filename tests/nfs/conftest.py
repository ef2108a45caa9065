"""The `cluster` fixture: Slurm on real NFS, with a separate kernel and file cache for each node."""

from __future__ import annotations

import os
from collections.abc import Iterator

import pytest

from launcher.tools import sandbox
from tests.nfs.cluster import NfsCluster

PACKAGES = ("user-mode-linux", "nfs-kernel-server", "kmod", "socat", "iproute2")
PROGRAMS = ("linux.uml", "exportfs", "mount.nfs", "modprobe", "socat")


@pytest.fixture(scope="module")
def cluster(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[NfsCluster]:
    """Start a cluster with as many workers as the test module's ``WORKERS``."""
    if os.geteuid() != 0:
        pytest.skip("the NFS cluster needs root")
    sandbox.install(PACKAGES, PROGRAMS)
    cluster = NfsCluster(tmp_path_factory.mktemp("nfs") / "cluster")
    try:
        cluster.control("up", str(request.module.WORKERS))
        yield cluster
    finally:
        cluster.control("down")
