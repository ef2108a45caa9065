"""Measure how long the survivor waits while a killed replica group receives 1.1 GB of state.

    python benchmarks/heal.py [--seconds 100] [--keep MACHINE]

The transfer runs once over a fast link and once over a link throttled so that it takes ``--seconds``. The survivor must
not fail. Each sandbox node has its own network namespace. Requires root; takes about five minutes.
"""

from __future__ import annotations

import argparse
import contextlib
import subprocess
import sys
import time
from collections.abc import Iterator
from itertools import pairwise
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parent.parent))

from benchmarks.arena import LARGE_BUDGETS, Arena, Training, keep, until

#: Parameters, and the two values that AdamW keeps of each.
STATE_BYTES = 94_000_000 * 12
FLAGS = [
    "--experimental.custom_import=benchmarks.llamas",
    "--model.flavor=94M",
    "--training.steps=100000",
    "--training.seq_len=16",
    "--training.global_batch_size=2",
    "--fault_tolerance.process_group_timeout_ms=60000",
]
PATIENCE = 400.0


@contextlib.contextmanager
def slow_link(arena: Arena, node: str, seconds: float) -> Iterator[None]:
    """What the node receives comes so slowly that the state takes so many seconds."""
    rate = f"{STATE_BYTES * 8 / seconds:.0f}bit"
    switch = ["nsenter", f"--net={arena.sandbox.folder}/net/switch", "tc", "qdisc"]
    limit = ["root", "tbf", "rate", rate, "burst", "1mb", "latency", "100ms"]
    subprocess.run([*switch, "add", "dev", node, *limit], check=True)
    try:
        yield
    finally:
        subprocess.run([*switch, "del", "dev", node, "root"], check=True)


def heal(training: Training, seconds: float) -> tuple[float, float]:
    """Kill replica group 1.

    Args:
        seconds: for the transfer of its state; 0 does not slow it down.

    Returns:
        Seconds that group 0 waited for it, as the run's report has them, and its longest pause between two
        steps.
    """
    healed = len(training.told(1, "heal"))
    killed = time.time()
    node = training.state.groups[1].host
    training.rank(1).kill()
    with slow_link(training.arena, node, seconds) if seconds else contextlib.nullcontext():
        until(lambda: len(training.told(1, "heal")) > healed, "it is healed", PATIENCE)
    training.full(2, more_steps=2)

    times = [t for t, committed in training.commits(0) if committed and t > killed]
    pause = max(later - earlier for earlier, later in pairwise(times))
    return training.state.incidents[-1].others_waited_s, pause


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--seconds", type=float, default=100.0, help="duration of the throttled transfer")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    rows = ["| link | survivor's wait (s) | survivor's longest gap between steps (s) |", "|---|---|---|"]
    waits = {}
    with (
        Arena(nodes=2, network=True) as arena,
        arena.lighthouse(),
        arena.run(2, {**LARGE_BUDGETS, "TFT_EXTRA_ARGS": " ".join(FLAGS)}) as training,
    ):
        training.full(2, more_steps=2)
        for name, seconds in (("fast", 0.0), ("slow", options.seconds)):
            waits[name] = heal(training, seconds)
            rows.append(f"| {name} | {waits[name][0]:.1f} | {waits[name][1]:.1f} |")
            print(rows[-1], flush=True)
        weights = training.state.weights
        starts = [len(training.told(replica, "start")) for replica in (0, 1)]

    text = (
        f"{STATE_BYTES / 1e9:.2f} GB of state. Attempts by the survivor: {starts[0]}; by "
        f"the group that was killed twice: {starts[1]}. Weight mismatches: {weights.first_mismatch or 'none'}."
    )
    rows += ["", text]
    print("\n".join(rows))
    data = {"bytes": STATE_BYTES, "waited_and_paused_s": waits, "starts": starts}
    keep("heal", options.keep, data, "\n".join(rows))
    sys.exit(0 if starts == [1, 3] and not weights.first_mismatch else 1)


if __name__ == "__main__":
    main()
