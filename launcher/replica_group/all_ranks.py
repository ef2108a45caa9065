"""The ranks of all nodes of a replica group: started together, and ended together if one fails."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from launcher.common.errors import LAUNCHER
from launcher.common.system import wait_until
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.own_command.argv_and_env import launches_on_all_nodes
from launcher.own_command.command_process import create_node_ranks
from launcher.recovery.failures import Failure, sort_root_cause_first
from launcher.recovery.hangs.blamed_rank import RankSnapshot
from launcher.replica_group.remote_ranks import RemoteRanks

#: Seconds in which srun tells that ranks on another node have failed, too, and between two looks.
FAILURE_REPORT_TIMEOUT_SECONDS, POLL_INTERVAL_SECONDS = 2.0, 0.2

NodeRanks = Ranks | RemoteRanks
"""The ranks of one node."""


@contextlib.contextmanager
def launch_ranks(start: LaunchSpec) -> Iterator[list[NodeRanks]]:
    """Run the ranks of all nodes; this node's are the first. At the end they are killed."""
    Path(start.folder).mkdir(parents=True, exist_ok=True)
    here = None if start.image else create_node_ranks(start)
    parts: list[NodeRanks] = [here] if here else []

    try:
        reaches_others = start.python and launches_on_all_nodes(start.flags)
        for node in range(len(parts), 1 if reaches_others else len(start.nodes)):
            parts.append(RemoteRanks(start.for_node(node)))
        if here:
            for part in parts:  # the rendezvous timeout must not run while another node is still in its Prolog
                if isinstance(part, RemoteRanks):
                    part.wait_until_reached()
            here.fork()
        yield parts
    finally:
        for part in parts:
            part.abort()
        for part in parts:
            part.wait()


def poll_failures(parts: Sequence[NodeRanks], seconds: float) -> list[Failure] | None:
    """Wait up to ``seconds`` for an end. None while the ranks run, else why they have failed, the cause first; empty if
    all have ended well."""
    found = [part.failures(seconds) for part in parts]
    failures = [failure for part in found for failure in part or ()]
    if failures and None in found and not any(failure.killed for failure in failures):
        # The first rank that has failed is the cause. It may be on a node that is yet to tell of it.
        wait_until(
            lambda: all(part.failures() is not None for part in parts),
            FAILURE_REPORT_TIMEOUT_SECONDS,
            POLL_INTERVAL_SECONDS,
        )
        failures = [failure for part in parts for failure in part.failures() or ()]

    if failures:
        return sort_root_cause_first(failures)
    return None if None in found else []


def inspect_all_ranks(
    parts: Sequence[NodeRanks], *, with_stacks: bool = True, is_last: bool = False
) -> list[RankSnapshot]:
    """What all ranks of the group do, and ``with_stacks`` also which line each executes. If this look ``is_last``, they
    are ended after it."""
    with ThreadPoolExecutor(max(1, len(parts))) as pool:
        looks = [pool.submit(part.inspect_ranks, with_stacks=with_stacks, is_last=is_last) for part in parts]
        return sorted((rank for each in looks for rank in each.result()), key=lambda rank: rank.rank)


def profile_rank(parts: Sequence[NodeRanks], number: int, seconds: float, path: str) -> str:
    """Have a rank write to a file what it does for some seconds; returns why it could not, or nothing."""
    for part in parts:
        if (problem := part.profile(number, seconds, path)) is not None:
            return problem
    return f"rank {number} does not run: `{LAUNCHER} stacks` shows those that do"
