"""Register a rank so that the launcher can find it.

A rank on the launcher's node registers in the launcher's node-local socket directory. A rank that cannot see that
directory is *remote*: srun or mpirun started it on another node, or it runs in a container with its own /dev/shm. It
registers in ``nodes/<node>/`` below the attempt's ranks directory, on the shared file system, and starts
`launcher/extras/own_command/processes/node_watcher.py` to handle the launcher's requests.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Final, NamedTuple

from launcher.extras.hooks.hook_config import HookConfig
from launcher.train.runtime.debug_server import serve_debug_requests, wait_for_server

#: Subdirectory of an attempt's ranks directory that contains one directory per remote node.
NODES_DIR = "nodes"
#: Suffix of the empty file ``<pid>.ended`` that marks a remote rank as exited.
ENDED_SUFFIX = ".ended"
#: Hook variable with the host name of the launcher's machine.
LAUNCHER_HOSTNAME: Final = "TFT_LAUNCHER_HOSTNAME"


class RankRecord(NamedTuple):
    """The process IDs and location with which a rank registers itself, stored in the file ``<rank>.rank``."""

    pid: int = 0
    """Process ID as seen by the launcher or, for a remote rank, by the node watcher."""
    own_pid: int = 0
    """Process ID as seen by the rank itself, which may differ in a container."""
    local: int = 0
    evidence: int = 0
    node: str = ""
    task: int = 0
    """Index of the srun task that contains the rank."""
    world_size: int = 1
    socket: str = ""
    """Path of a remote rank's diagnostics socket on its own node."""


def read_records(folder: Path) -> dict[int, RankRecord]:
    records = {}
    for path in folder.glob("*.rank"):
        with contextlib.suppress(OSError, ValueError):
            records[int(path.stem)] = RankRecord(**json.loads(path.read_text()))
    return dict(sorted(records.items()))


def node_name(env: HookConfig) -> str:
    """Return the name of the node on which this process runs."""
    launcher_node, hostname = env.get("TFT_HOST", ""), os.uname().nodename
    node = os.environ.get("SLURMD_NODENAME", launcher_node) if env.get("TFT_JOB") else launcher_node
    # mpirun and ssh may copy SLURMD_NODENAME from the launcher's node.
    is_copied = node == launcher_node and hostname != env.get(LAUNCHER_HOSTNAME, hostname)
    return hostname.partition(".")[0] if is_copied else node


def records_folder(env: HookConfig) -> str:
    """Return the directory in which this node's ranks register."""
    if os.path.isdir(env["TFT_SOCKETS"]):
        return env["TFT_SOCKETS"]
    return os.path.join(env["TFT_RANKS"], NODES_DIR, node_name(env))


def serve_on_unlinked_socket(stack: contextlib.ExitStack) -> str:
    """Run the debug server until ``stack`` closes, and return its socket's path or "".

    Slurm kills all processes of a step at once, so nothing could remove a socket file from a remote node. The file is
    therefore unlinked immediately. It stays reachable through /proc, and only for this user.
    """
    parent = next((path for path in ("/dev/shm", "/tmp") if os.access(path, os.W_OK)), None)  # noqa: S108
    with contextlib.suppress(OSError), tempfile.TemporaryDirectory(prefix="tft-ranks-", dir=parent) as folder:
        stack.enter_context(serve_debug_requests({"TFT_SOCKETS": folder, "RANK": "socket"}))
        wait_for_server(f"{folder}/socket")
        descriptor = os.open(f"{folder}/socket", os.O_PATH)
        stack.callback(os.close, descriptor)  # No new request may arrive while the server stops.
        return f"/proc/{os.getpid()}/fd/{descriptor}"
    return ""


def start_node_watcher(folder: str) -> None:
    """Start the process that handles the launcher's hang checks on a remote node.

    The process exits immediately if the node already has a watcher.
    """
    watcher = [sys.executable, "-S", "-m", "launcher.extras.own_command.processes.node_watcher", folder]
    # The shell keeps the watcher from being a child of the rank. Signals for the whole step must not stop it.
    subprocess.run(
        ["/bin/sh", "-c", 'trap "" HUP TERM USR1 USR2; "$@" &', "sh", *watcher],
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
        cwd="/",
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
        start_new_session=True,
        timeout=30,
        check=True,
    )
