"""Check whether live replica groups drop out of the quorum because a large quorum delays their heartbeats.

    python -m benchmarks.lighthouse_dropouts [--groups 128 256 512] [--heartbeat-ms 1500]

The lighthouse and its proxy are real, and one process simulates all groups (`lighthouse_traffic.py`). The simulator
shares the machine, so a result counts only if its own heartbeats were late by much less than the timeout.
"""

from __future__ import annotations

import argparse
import multiprocessing
import os
import socket
import sys
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from multiprocessing.connection import Connection
from pathlib import Path

from benchmarks.support.lighthouse_traffic import GroupSimulator

#: How long the groups wait for one quorum.
QUORUM_TIMEOUT_SECONDS = 10.0
#: The pause before the next quorum request.
PAUSE_SECONDS = 0.5
#: A long timeout keeps an overloaded simulator from losing groups.
JOIN_TIMEOUT_MS = 120_000
START_TIMEOUT_SECONDS = 60.0
REPOSITORY = Path(__file__).parent.parent


def run_supervisor(pipe: Connection, heartbeat_ms: int) -> None:
    """Run a lighthouse and parse its output, as the supervisor does. Call this in a separate process."""
    from launcher.common.events import append_events
    from launcher.common.system import start_detached, terminate_processes, wait_until
    from launcher.lighthouse.relay import Relay
    from launcher.lighthouse.server_output import ServerOutputReader

    listener = ServerOutputReader()
    log = Path(tempfile.mkstemp()[1])
    flags = [f"--heartbeat_timeout_ms={heartbeat_ms}", f"--join_timeout_ms={JOIN_TIMEOUT_MS}"]
    program = str(REPOSITORY / "launcher" / "lighthouse" / "server.py")
    env = {**os.environ, "RUST_LOG": "info", "TZ": "UTC"}
    server = start_detached([sys.executable, program, *flags], listener.write_fd, env)

    try:
        if not wait_until(lambda: listener.endpoint is not None, START_TIMEOUT_SECONDS):
            sys.exit(f"error: the lighthouse did not start within {START_TIMEOUT_SECONDS:g} s")
        relay = Relay(lambda: listener.endpoint and socket.create_connection(listener.endpoint))
        pipe.send(("127.0.0.1", relay.port))

        while pipe.recv():
            events = [listener.events.get() for _ in range(listener.events.qsize())]
            append_events(log, *events)
            sizes = [len(event.get("members")) for event in events if event.kind == "membership"]
            pipe.send(sizes)
    finally:
        terminate_processes([server], 5.0)
        log.unlink()


@contextmanager
def start_supervisor(heartbeat_ms: int) -> Iterator[Connection]:
    """Run `run_supervisor` in a separate process until the block exits, and yield the pipe to it."""
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    running = context.Process(target=run_supervisor, args=(theirs, heartbeat_ms))
    running.start()
    theirs.close()  # Otherwise, `recv` would wait forever for a supervisor that has exited.
    try:
        yield ours
    finally:
        with suppress(BrokenPipeError):
            ours.send(False)
        running.join(10)
        running.kill()


def measure(groups: int, heartbeat_ms: int, quorums: int) -> str:
    """Request ``quorums`` quorums for all groups, and return a row of the result table."""
    with start_supervisor(heartbeat_ms) as lighthouse:
        address = lighthouse.recv()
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
        sizes = lighthouse.recv()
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
