"""Simulate a power loss in the sandbox in SLURM_CONF: ``python -m benchmarks.support.node_power off|on NODE``.

The sandbox must have separate networks.
"""

import contextlib
import os
import sys
from pathlib import Path

import psutil

from launcher.tools.sandbox import Sandbox


def node_processes(sandbox: Sandbox, node: str) -> list[psutil.Process]:
    """Return the processes in the node's network namespace."""
    namespace = (sandbox.folder / "net" / node).stat()
    processes = []
    psutil.process_iter.cache_clear()  # psutil refuses to signal a process that has the pid of a cached one.
    for process in psutil.process_iter():
        with contextlib.suppress(OSError):
            if os.path.samestat(os.stat(f"/proc/{process.pid}/ns/net"), namespace):
                processes.append(process)
    return processes


def power_off(sandbox: Sandbox, node: str) -> None:
    """Disconnect the node, then kill its processes. They are stopped first, so that none can react to the others."""
    sandbox.disconnect_node(node)
    for stop in (psutil.Process.suspend, psutil.Process.kill):
        for process in node_processes(sandbox, node):
            with contextlib.suppress(psutil.NoSuchProcess):
                stop(process)


def power_on(sandbox: Sandbox, node: str) -> None:
    """Reconnect the node and start its slurmd."""
    sandbox.reconnect_node(node)
    sandbox._start_daemon(sandbox._namespaced_argv(node, ["slurmd", "-D", "-N", node]), node)


if __name__ == "__main__":
    action, node_name = sys.argv[1:]
    {"off": power_off, "on": power_on}[action](Sandbox(Path(os.environ["SLURM_CONF"]).parent), node_name)
