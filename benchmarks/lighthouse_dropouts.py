"""Check whether live replica groups drop out of the quorum because a large quorum delays their heartbeats.

    python benchmarks/lighthouse_dropouts.py [--groups 128 256 512] [--heartbeat-ms 1500]

The lighthouse and its proxy are real, and one process simulates all groups (`lighthouse_traffic.py`). The simulator
shares the machine, so a result counts only if its own heartbeats were late by much less than the timeout.
"""

from __future__ import annotations

import argparse
import sys
import time
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.lighthouse_scale import process, run_supervisor
from benchmarks.support.lighthouse_traffic import GroupSimulator

#: How long the groups wait for one quorum, and the pause before the next request.
QUORUM_TIMEOUT_SECONDS, PAUSE_SECONDS = 10.0, 0.5


def measure(groups: int, heartbeat_ms: int, quorums: int) -> str:
    """Request ``quorums`` quorums for all groups, and return a row of the result table."""
    with process(run_supervisor, heartbeat_ms) as (_, lighthouse):
        _, address = lighthouse.recv()
        simulator = GroupSimulator(address, groups)
        simulator.run_for(2.0)
        simulator.max_delay = slowest = 0.0
        for step in range(quorums):
            started_at = time.perf_counter()
            simulator.request_quorums(step)
            simulator.run_for(QUORUM_TIMEOUT_SECONDS, until_answered=True)
            slowest = max(slowest, time.perf_counter() - started_at)
            simulator.run_for(PAUSE_SECONDS)
        lighthouse.send(True)
        _, sizes = lighthouse.recv()
        simulator.close()
    omitted = groups - min(sizes, default=0)
    return f"| {groups} | {heartbeat_ms} | {omitted} | {slowest:.1f} | {simulator.max_delay:.2f} |"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", type=int, nargs="+", default=[128, 256, 512])
    parser.add_argument("--heartbeat-ms", type=int, nargs="+", default=[1500])
    parser.add_argument("--quorums", type=int, default=8)
    options = parser.parse_args()

    print("| Groups | Timeout (ms) | Most groups omitted | Slowest quorum (s) | Latest heartbeat sent (s) |")
    print("|---|---|---|---|---|")
    for groups in options.groups:
        for heartbeat_ms in options.heartbeat_ms:
            print(measure(groups, heartbeat_ms, options.quorums), flush=True)


if __name__ == "__main__":
    main()
