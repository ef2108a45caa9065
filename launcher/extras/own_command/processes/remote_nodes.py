"""The launcher's view of the ranks that a command started on other nodes, for example with srun or mpirun.

`launcher/extras/own_command/processes/node_watcher.py` handles the requests on those nodes.
"""

from __future__ import annotations

import contextlib
import os
import threading
from collections.abc import Collection, Mapping
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from launcher.common.errors import KitError
from launcher.common.files import exists_in_listing
from launcher.extras.hooks.rank_records import ENDED_SUFFIX, NODES_DIR, RankRecord, read_records
from launcher.extras.own_command.processes import node_watcher
from launcher.node.hangs.blamed_rank import UNRESPONSIVE, RankSnapshot
from launcher.node.hangs.rank_stacks import (
    profile_timeout,
)
from launcher.replica_group.remote_ranks import RANKS_ADAPTER

#: Timeout for a node watcher's response. It must be below the 15 s for which `launcher stacks` waits.
RESPONSE_TIMEOUT_SECONDS = 12.0


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeReport:
    """The result of inspecting one remote node: its ranks' snapshots and the CPU time of their child processes."""

    ranks: list[RankSnapshot] = field(default_factory=list)
    cpu_seconds: float = 0.0
    """CPU time used by the child processes of the ranks."""
    is_unknown: bool = False
    """True if the ranks could not be inspected for a reason that is unrelated to their state."""


class RemoteNodes:
    """Finds, inspects, profiles and terminates the ranks that one attempt's command started on other nodes."""

    def __init__(self, ranks_folder: Path, only: str = "") -> None:
        """Prepare to read the node directories below ``ranks_folder``.

        Args:
            only: Ignore all nodes but this one, because each node runs its own copy of the command.
        """
        self._root = ranks_folder / NODES_DIR
        self._only_node = only

    def folders(self) -> list[Path]:
        """Return the directory of each node with a registered remote rank."""
        found = sorted(self._root.glob("*")) if exists_in_listing(self._root) else []
        return [folder for folder in found if self._only_node in ("", folder.name)]

    def records(self) -> dict[int, RankRecord]:
        """Read the records of all remote ranks, including those that have exited."""
        return {number: record for folder in self.folders() for number, record in read_records(folder).items()}

    def inspect(self, dead: Collection[tuple[str, int]], *, with_stacks: bool, is_last: bool) -> list[NodeReport]:
        """Query all nodes in parallel.

        ``dead`` contains (node, pid) pairs. ``is_last`` resumes stopped ranks, which is needed to obtain their stacks.
        """
        request = {"do": "inspect", "with_stacks": with_stacks, "is_last": is_last}
        folders = self.folders()
        with ThreadPoolExecutor(max(1, len(folders))) as pool:
            return list(pool.map(lambda folder: _inspect_node(folder, request, dead), folders))

    def terminate(self) -> bool:
        """Terminate the remote ranks in the background, or return False if none has registered."""
        folders = self.folders()
        for folder in folders:
            threading.Thread(target=_terminate_node, args=(folder,), daemon=True).start()
        return bool(folders)

    def profile(self, number: int, seconds: float, path: str) -> str | None:
        """Profile a remote rank, like `Ranks.profile`."""
        folder = next((folder for folder in self.folders() if number in read_records(folder)), None)
        if folder is None:
            return None
        request = {"do": "profile", "rank": number, "seconds": seconds}
        response = node_watcher.send_request(folder, request, profile_timeout(seconds) + RESPONSE_TIMEOUT_SECONDS)
        if response is None:
            return f"rank {number} wrote no profile: {folder.name} did not respond"
        problem: str | None = response["problem"]
        if problem == "":
            os.replace(node_watcher.profile_file(folder, number), path)
        return problem


def _inspect_node(folder: Path, request: Mapping[str, Any], dead: Collection[tuple[str, int]]) -> NodeReport:
    """Request a report from one node's watcher."""
    try:
        names = os.listdir(folder)
        running = {
            number: record
            for number, record in read_records(folder).items()
            if (folder.name, record.pid) not in dead and f"{record.pid}{ENDED_SUFFIX}" not in names
        }
        if not running or node_watcher.STARTED_MARKER not in names:
            return NodeReport(is_unknown=bool(running))
        response = node_watcher.send_request(folder, request, RESPONSE_TIMEOUT_SECONDS)
    except (KitError, OSError, ValueError):  # The file system is full or unavailable.
        return NodeReport(is_unknown=True)
    if response is None:
        silent = [
            RankSnapshot(rank=n, node=folder.name, gpu=record.local, trouble=UNRESPONSIVE)
            for n, record in running.items()
        ]
        return NodeReport(ranks=silent)
    return NodeReport(ranks=RANKS_ADAPTER.validate_python(response["ranks"]), cpu_seconds=response["cpu_seconds"])


def _terminate_node(folder: Path) -> None:
    with contextlib.suppress(KitError, OSError, ValueError):  # The ranks are then killed after the timeout.
        node_watcher.send_request(folder, {"do": "terminate"}, RESPONSE_TIMEOUT_SECONDS)
