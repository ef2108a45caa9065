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

from benchmarks.lighthouse_scale import keep_lighthouse, process
from benchmarks.support.lighthouse_traffic import Crowd

#: How long the groups wait for one quorum, and the pause before the next request.
QUORUM_TIMEOUT_SECONDS, PAUSE_SECONDS = 10.0, 0.5


def measure(groups: int, heartbeat_ms: int, quorums: int) -> str:
    """Request ``quorums`` quorums for all groups, and return a row of the result table."""
    with process(keep_lighthouse, heartbeat_ms) as (_, lighthouse):
        _, address = lighthouse.recv()
        crowd = Crowd(address, groups)
        crowd.live(2.0)
        crowd.late = slowest = 0.0
        for step in range(quorums):
            started_at = time.perf_counter()
            crowd.ask(step)
            crowd.live(QUORUM_TIMEOUT_SECONDS, until_answered=True)
            slowest = max(slowest, time.perf_counter() - started_at)
            crowd.live(PAUSE_SECONDS)
        lighthouse.send(True)
        _, sizes = lighthouse.recv()
        crowd.close()
    return f"| {groups} | {heartbeat_ms} | {groups - min(sizes, default=0)} | {slowest:.1f} | {crowd.late:.2f} |"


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
