"""Measure how the lighthouse scales with the number of replica groups, and the cost of a launcher's relay.

    python benchmarks/lighthouse_scale.py [--groups 2 16 128 512 1024] [--keep MACHINE]

The lighthouse is real, and is started and its log parsed as under the supervisor. One process simulates all managers.
Each sends ten heartbeats per second and one quorum request per step; the requests are simultaneous, as they are after a
collective. The first group connects through a launcher's relay. CPU times come from the kernel's per-process counters.
The simulator shares the machine, so latencies on few cores are upper bounds.
"""

from __future__ import annotations

import argparse
import json
import math
import multiprocessing
import os
import socket
import statistics
import sys
import tempfile
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, dataclass
from multiprocessing.connection import Connection
from pathlib import Path
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

import psutil

from benchmarks.support.lighthouse_traffic import RANKS, GroupSimulator
from benchmarks.support.results import keep

REPOSITORY = Path(__file__).parent.parent
#: The lighthouse's timeouts, and how long a step waits for the last group's quorum.
LONG_TIMEOUT_MS, QUORUM_TIMEOUT_SECONDS = 120_000, 60.0
#: Steps that are not measured, because the connections are new.
WARM_STEPS = 3


@dataclass(frozen=True, slots=True, kw_only=True)
class Measurement:
    """The results for one number of replica groups. The fields are the keys of the saved JSON."""

    groups: int
    steps: int
    quorum_median_ms: float
    quorum_p99_ms: float
    left_out: int
    """Groups that missed a quorum because their request or heartbeats were late, summed over all steps."""
    fastest_step_ms: float
    """The shortest time until all groups had their quorum, which is the least disturbed step on a shared machine."""
    heartbeats_per_second: float
    heartbeat_most_late_ms: float
    """The longest delay of a heartbeat within the simulator itself."""
    lighthouse_cpu_heartbeats: float
    """The share of one core that the lighthouse uses for heartbeats alone."""
    lighthouse_cpu_step_s: float
    """CPU seconds that a step adds."""
    lighthouse_rss_mb: float
    log_bytes_step: int
    answer_bytes_step: int
    """The total size of the lighthouse's responses to one step's requests."""
    reader_cpu_step_s: float
    """CPU seconds per step of the process that parses and writes the log."""
    relay_cpu_heartbeats: float
    relay_cpu_step_s: float
    simulator_cpu: float
    """The share of one core that the simulator uses during the steps."""


def run_supervisor(pipe: Connection, heartbeat_ms: int = LONG_TIMEOUT_MS) -> None:
    """Run a lighthouse and parse its output, as the supervisor does. Call this in a separate process."""
    from launcher.common.events import append_events
    from launcher.common.system import start_detached, terminate_processes
    from launcher.lighthouse.relay import Relay
    from launcher.lighthouse.server_output import ServerOutputReader

    listener = ServerOutputReader(print)
    log = Path(tempfile.mkstemp()[1])
    # Long timeouts keep an overloaded simulator from losing groups.
    flags = [f"--heartbeat_timeout_ms={heartbeat_ms}", f"--join_timeout_ms={LONG_TIMEOUT_MS}"]
    program = str(REPOSITORY / "launcher" / "lighthouse" / "server.py")
    env = {**os.environ, "RUST_LOG": "info", "TZ": "UTC"}
    server = start_detached([sys.executable, program, *flags], listener.write_fd, env)

    try:
        while listener.endpoint is None:
            time.sleep(0.1)
        relay = Relay(lambda: listener.endpoint and socket.create_connection(listener.endpoint))
        pipe.send((server.pid, ("127.0.0.1", relay.port)))

        while pipe.recv():
            events = [listener.events.get() for _ in range(listener.events.qsize())]
            append_events(log, *events)
            sizes = [len(event.get("members")) for event in events if event.kind == "membership"]
            pipe.send((log.stat().st_size, sizes))
    finally:
        terminate_processes([server], 5.0)
        log.unlink()


def run_relay(pipe: Connection, address: tuple[str, int]) -> None:
    """Run a launcher's relay. Call this in a separate process."""
    from launcher.lighthouse.relay import Relay

    pipe.send(Relay(lambda: socket.create_connection(address)).port)
    pipe.recv()


@contextmanager
def process(target: Any, *args: object) -> Iterator[tuple[psutil.Process, Connection]]:
    context = multiprocessing.get_context("spawn")
    ours, theirs = context.Pipe()
    running = context.Process(target=target, args=(theirs, *args))
    running.start()
    try:
        yield psutil.Process(running.pid), ours
    finally:
        ours.send(False)
        running.join(10)
        running.kill()


def cpu_seconds(target: psutil.Process) -> float:
    """Return a process's CPU time in seconds, from nanosecond counters rather than the usual 10 ms ticks."""
    total = 0
    for path in Path(f"/proc/{target.pid}/task").glob("*/schedstat"):
        with suppress(OSError):
            total += int(path.read_text().split()[0])
    return total / 1e9


def run_steps(simulator: GroupSimulator, numbers: range, seconds: float) -> tuple[float, int]:
    """Let all groups request a quorum simultaneously, once per step, with steps of at least ``seconds``.

    Return the shortest time until all groups had their quorum, and the total number of groups that missed a quorum.
    """
    fastest = math.inf
    left_out = 0
    for number in numbers:
        started = time.perf_counter()
        simulator.request_quorums(number)
        simulator.run_for(QUORUM_TIMEOUT_SECONDS, until_answered=True)
        left_out += simulator.waiting
        fastest = min(fastest, time.perf_counter() - started)
        simulator.run_for(max(0.0, started + seconds - time.perf_counter()))
    return fastest, left_out


def measure(groups: int, steps: int, seconds: float, step_seconds: float) -> Measurement:
    """Measure one lighthouse with ``groups`` replica groups."""
    with process(run_supervisor) as (reader, supervisor_pipe):
        pid, address = supervisor_pipe.recv()
        with process(run_relay, address) as (relay, relay_pipe):
            port = relay_pipe.recv()
            watched = {
                "lighthouse": psutil.Process(pid),
                "reader": reader,
                "relay": relay,
                "simulator": psutil.Process(),
            }
            simulator = GroupSimulator(address, groups, first=("127.0.0.1", port))

            def spent() -> dict[str, float]:
                return {name: cpu_seconds(each) for name, each in watched.items()}

            def log_bytes() -> int:
                supervisor_pipe.send(True)
                return int(supervisor_pipe.recv()[0])

            simulator.run_for(2.0)
            run_steps(simulator, range(WARM_STEPS), step_seconds)
            simulator.latencies.clear()
            simulator.max_delay = 0.0

            # Heartbeats alone.
            beats = simulator.heartbeats
            before, started = spent(), time.perf_counter()
            simulator.run_for(seconds)
            between, middle = spent(), time.perf_counter()
            idle = {name: (between[name] - before[name]) / (middle - started) for name in watched}
            beats = simulator.heartbeats - beats

            # Heartbeats and steps. The few bytes of heartbeat responses are negligible.
            logged = log_bytes()
            sent = simulator.answer_bytes
            fastest, left_out = run_steps(simulator, range(WARM_STEPS, WARM_STEPS + steps), step_seconds)
            after, end = spent(), time.perf_counter()
            busy = {name: after[name] - between[name] for name in watched}
            extra = {name: (busy[name] - idle[name] * (end - middle)) / steps for name in watched}

            result = Measurement(
                groups=groups,
                steps=steps,
                quorum_median_ms=1000 * statistics.median(simulator.latencies),
                quorum_p99_ms=1000 * sorted(simulator.latencies)[int(len(simulator.latencies) * 0.99)],
                left_out=left_out,
                fastest_step_ms=1000 * fastest,
                heartbeats_per_second=beats / (middle - started),
                heartbeat_most_late_ms=1000 * simulator.max_delay,
                lighthouse_cpu_heartbeats=idle["lighthouse"],
                lighthouse_cpu_step_s=extra["lighthouse"],
                lighthouse_rss_mb=watched["lighthouse"].memory_info().rss / 1e6,
                log_bytes_step=(log_bytes() - logged) // steps,
                answer_bytes_step=(simulator.answer_bytes - sent) // steps,
                reader_cpu_step_s=extra["reader"],
                relay_cpu_heartbeats=idle["relay"],
                relay_cpu_step_s=extra["relay"],
                simulator_cpu=busy["simulator"] / (end - middle),
            )
            simulator.close()
    return result


def report(rows: Sequence[Measurement], step_seconds: float) -> str:
    """Format the results as Markdown."""
    head = ["groups", "median quorum latency (ms)", "p99 (ms)", "fastest step, all groups (ms)", "left out of a quorum",
            "lighthouse core usage for heartbeats", "lighthouse CPU per step (ms)", "memory (MB)", "log per step (kB)",
            "responses per step (MB)", "log parsing CPU per step (ms)", "simulator core usage"]  # fmt: skip
    lines = [
        f"Simulated groups of {RANKS} ranks request a quorum every {step_seconds:g} s, or as fast as quorums form.\n",
        f"| {' | '.join(head)} |",
        "|---" * len(head) + "|",
    ]

    lines += [
        f"| {r.groups} | {r.quorum_median_ms:.1f} | {r.quorum_p99_ms:.1f} | {r.fastest_step_ms:.1f} | {r.left_out} | "
        f"{100 * r.lighthouse_cpu_heartbeats:.1f} % | {1000 * r.lighthouse_cpu_step_s:.1f} | "
        f"{r.lighthouse_rss_mb:.0f} | {r.log_bytes_step / 1e3:.1f} | {r.answer_bytes_step / 1e6:.2f} | "
        f"{1000 * r.reader_cpu_step_s:.1f} | {100 * r.simulator_cpu:.0f} % |"
        for r in rows
    ]

    last = rows[-1]
    beat = last.lighthouse_cpu_heartbeats / last.heartbeats_per_second
    relay = max(row.relay_cpu_heartbeats for row in rows)
    lines += [
        "",
        (
            f"The lighthouse needs {1e6 * beat:.0f} µs of CPU time per heartbeat. For each new quorum it "
            f"sends a list of all replica groups to every group, with {last.answer_bytes_step / last.groups**2:.0f} "
            "bytes per entry, so doubling the number of groups quadruples the traffic."
        ),
        "",
        "Per-step CPU times exclude the cost of heartbeats.",
        "",
        (
            f"One launcher's relay uses at most {100 * relay:.2f} % of a core for ten heartbeats per "
            f"second, and {1000 * max(row.relay_cpu_step_s for row in rows):.1f} ms of CPU per step."
        ),
        "",
        "The lighthouse and the simulator share the same cores. Group counts that overload them are omitted.",
    ]
    return "\n".join(lines) + "\n"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--groups", type=int, nargs="+", default=[2, 16, 128])
    parser.add_argument("--steps", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=10.0, help="duration of the heartbeat-only phase")
    parser.add_argument("--step-seconds", type=float, default=1.0)
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    rows: list[Measurement] = []
    for groups in options.groups:
        rows.append(measure(groups, options.steps, options.seconds, options.step_seconds))
        print(json.dumps(asdict(rows[-1])), flush=True)
        if rows[-1].fastest_step_ms > 1000 * options.step_seconds:
            rows.pop()
            print(f"{groups} groups are omitted: this machine is too slow to simulate them")

    text = report(rows, options.step_seconds)
    print(text)
    keep("lighthouse_scale", options.keep, {"ranks": RANKS, "rows": [asdict(row) for row in rows]}, text)


if __name__ == "__main__":
    main()
