"""Manage the ranks on all nodes of a replica group, which start together and are killed together after a failure."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from launcher.common.errors import LAUNCHER
from launcher.common.system import wait_until
from launcher.node.exit_diagnosis import Failure, sort_root_cause_first
from launcher.node.hangs.blamed_rank import RankSnapshot
from launcher.node.launch_spec import LaunchSpec
from launcher.node.ranks import Ranks
from launcher.replica_group.remote_ranks import RemoteRanks

#: How long to wait after a failure for the other nodes to report theirs.
FAILURE_REPORT_TIMEOUT_SECONDS = 2.0
POLL_INTERVAL_SECONDS = 0.2

NodeRanks = Ranks | RemoteRanks
"""The ranks of one node."""


@contextlib.contextmanager
def launch_ranks(
    spec: LaunchSpec,
    ranks_class: type[Ranks] = Ranks,
    *,
    first_node_only: bool = False,
    on_unresponsive: Callable[[str], None] = lambda node: None,
) -> Iterator[list[NodeRanks]]:
    """Start the ranks and kill them on exit, yielding a handle per node.

    This node's handle comes first. ``on_unresponsive`` is called with each node that does not confirm the kill.
    """
    Path(spec.folder).mkdir(parents=True, exist_ok=True)
    local = None if spec.image else ranks_class(spec)
    handles: list[NodeRanks] = [local] if local else []

    try:
        for node in range(len(handles), 1 if first_node_only else len(spec.nodes)):
            handles.append(RemoteRanks(spec.for_node(node), on_unresponsive))
        if local:
            for handle in handles:  # the rendezvous timeout must not run while another node is still in its Prolog
                if isinstance(handle, RemoteRanks):
                    handle.wait_until_reached()
            local.fork()
        yield handles
    finally:
        for handle in handles:
            handle.abort()
        for handle in handles:
            handle.wait()


def poll_failures(handles: Sequence[NodeRanks], seconds: float) -> list[Failure] | None:
    """Wait about ``seconds``, and return the failures with the likeliest root cause first.

    Without failures, the result is [] if all ranks succeeded, and None if some still run.
    """
    results = [handle.poll(seconds) for handle in handles]
    is_running = None in results
    failures = _merge_failures(results)
    if not failures:
        return None if is_running else []

    was_rank_killed = any(failure.killed for failure in failures)
    if is_running and not was_rank_killed:
        # The earliest failure is the root cause, and its node may not have reported it yet.
        wait_until(
            lambda: all(handle.poll() is not None for handle in handles),
            FAILURE_REPORT_TIMEOUT_SECONDS,
            POLL_INTERVAL_SECONDS,
        )
        failures = _merge_failures([handle.poll() for handle in handles])
        if not failures:  # A suspended rank has resumed.
            return None
    return sort_root_cause_first(failures)


def _merge_failures(results: Sequence[list[Failure] | None]) -> list[Failure]:
    failures: list[Failure] = []
    for result in results:
        failures += result or []
    return failures


def inspect_all_ranks(
    handles: Sequence[NodeRanks], *, with_stacks: bool = True, is_last: bool = False
) -> list[RankSnapshot]:
    """Inspect all nodes in parallel, and return snapshots in rank order.

    Args:
        with_stacks: Whether to include stack traces.
        is_last: True if the ranks will be killed next. Stopped ranks are then resumed, and the stacks are saved.
    """
    with ThreadPoolExecutor(max(1, len(handles))) as pool:
        futures = [pool.submit(handle.inspect_ranks, with_stacks=with_stacks, is_last=is_last) for handle in handles]
        return sorted((rank for future in futures for rank in future.result()), key=lambda rank: rank.rank)


def profile_rank(handles: Sequence[NodeRanks], number: int, seconds: float, path: str) -> str:
    """Profile rank ``number`` into ``path``, and return an error message or ""."""
    for handle in handles:
        if (problem := handle.profile(number, seconds, path)) is not None:
            return problem
    return f"rank {number} is not running; run `{LAUNCHER} stacks` to list the running ranks"
