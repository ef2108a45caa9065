"""The `cluster` fixture: Slurm on real NFS, with a separate kernel and file cache for each node."""

from __future__ import annotations

import base64
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from launcher.tools import sandbox
from tests.conftest import REPOSITORY

HERE = Path(__file__).parent
PACKAGES = ("user-mode-linux", "nfs-kernel-server", "kmod", "socat", "iproute2")
PROGRAMS = ("linux.uml", "exportfs", "mount.nfs", "modprobe", "socat")
COMMAND_TIMEOUT_SECONDS = 900


class NfsCluster:
    """Runs commands on the nodes of `cluster.sh`, and switches the nodes off and on."""

    def __init__(self, state_dir: Path) -> None:
        self._env = {**os.environ, "NFS_CLUSTER_DIR": str(state_dir)}

    def control(self, *words: str, check: bool = True) -> str:
        """Run `cluster.sh` and return its output."""
        result = subprocess.run(
            [HERE / "cluster.sh", *words],
            cwd=REPOSITORY,
            env=self._env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        assert not (check and result.returncode), f"{words} exited with {result.returncode}:\n{result.stdout}"
        return result.stdout.strip()

    def run(self, script: str, on: str = "login", *, check: bool = True) -> str:
        """Run a bash script in alice's clone, or as root if ``on`` starts with ``root@``."""
        return self.control("exec", on, script, check=check)

    def write(self, path: str, text: str) -> None:
        encoded = base64.b64encode(text.encode()).decode()
        self.run(f"mkdir -p $(dirname {path}) && base64 -d >{path} <<<{encoded}")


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
