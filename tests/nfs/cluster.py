"""Control the Slurm cluster on NFS that `cluster.sh` starts."""

from __future__ import annotations

import base64
import os
import subprocess
from pathlib import Path

from tests.support.paths import REPOSITORY

HERE = Path(__file__).parent
COMMAND_TIMEOUT_SECONDS = 900


class NfsCluster:
    """Runs commands on the nodes of `cluster.sh`, and switches the nodes off and on."""

    def __init__(self, state_dir: Path) -> None:
        self._env = {**os.environ, "NFS_CLUSTER_DIR": str(state_dir)}

    def control(self, *arguments: str, check: bool = True) -> str:
        """Run `cluster.sh` and return its output."""
        result = subprocess.run(
            [HERE / "cluster.sh", *arguments],
            cwd=REPOSITORY,
            env=self._env,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            timeout=COMMAND_TIMEOUT_SECONDS,
            check=False,
        )
        assert not (check and result.returncode), f"{arguments} exited with {result.returncode}:\n{result.stdout}"
        return result.stdout.strip()

    def run(self, script: str, on: str = "login", *, check: bool = True) -> str:
        """Run a bash script in alice's clone, or as root if ``on`` starts with ``root@``."""
        return self.control("exec", on, script, check=check)

    def write(self, path: str, text: str) -> None:
        encoded = base64.b64encode(text.encode()).decode()
        self.run(f"mkdir -p $(dirname {path}) && base64 -d >{path} <<<{encoded}")
