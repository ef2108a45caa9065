"""Measure how quickly a hung rank is identified, and the CPU cost of polling the ranks.

    python benchmarks/hang.py [--ranks 8 64] [--keep MACHINE]

The ranks are processes that only run collectives. One sleeps while the others wait for it. The benchmark times the
query that identifies the rank and its source line. It then polls all ranks repeatedly, as the launcher does every
minute, and measures the CPU time.
"""

from __future__ import annotations

import argparse
import os
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

sys.path.insert(0, str(Path(__file__).parent.parent))

import psutil

from benchmarks.arena import REPOSITORY, keep, until
from launcher.common.network import free_port
from launcher.node.launch_spec import SCRIPT_MODULE, LaunchSpec
from launcher.recovery.hangs import blamed_rank
from launcher.recovery.hangs.blamed_rank import RankFault
from launcher.recovery.hangs.blocking_ranks import POLL_INTERVAL_SECONDS
from launcher.replica_group.all_ranks import NodeRanks, inspect_all_ranks, launch_ranks

#: Collectives that the ranks call, all together. With up to nine ranks, that is more than torch remembers.
COLLECTIVES = 4800
#: The rank sleeps in line 10.
PLAY = """\
import sys
import time

import torch
import torch.distributed as dist

dist.init_process_group("gloo")
for number in range(int(sys.argv[1]) + 1):
    if number == int(sys.argv[1]) and dist.get_rank() == dist.get_world_size() // 2:
        time.sleep(3600)
    dist.all_reduce(torch.ones(1))
"""
#: Times that a hang is explained, and looks of which the cost is measured.
ROUNDS, LOOKS = 5, 10
#: Seconds between two looks whether all ranks wait, and until they do.
BETWEEN = 5.0
PATIENCE = 900.0


def measure(ranks: int) -> dict[str, Any]:
    """Have so many ranks hang, and ask them."""
    calls = COLLECTIVES // ranks
    with tempfile.TemporaryDirectory() as folder:
        script = Path(folder, "play.py")
        script.write_text(PLAY)
        env = {**os.environ, "TFT_DEVICE": "cpu", "OMP_NUM_THREADS": "1", "PYTHONPATH": str(REPOSITORY)}
        start = LaunchSpec(
            entry=SCRIPT_MODULE,
            flags=[str(script), str(calls)],
            env=env,
            folder=folder,
            ranks=ranks,
            master=f"127.0.0.1:{free_port()}",
            nodes=["here"],
        )
        last = f"all_reduce {calls + 1}"
        with launch_ranks(start) as parts:

            def hangs_as_it_must() -> bool:
                time.sleep(BETWEEN)  # the ranks need the processor themselves
                found = blamed_rank.find_culprit(inspect_all_ranks(parts, with_stacks=False))
                return found is not None and found.fault is RankFault.ABSENT and str(found.call) == last

            until(hangs_as_it_must, f"{ranks} ranks hang", PATIENCE)

            says = f"rank {ranks // 2} on here did not enter {last}; it is in play.py:10"
            seconds = [seconds_to_blame(parts, says) for _ in range(ROUNDS)]
            of_ranks, of_launcher = cost_of_a_look(parts, ranks)

    return {
        "ranks": ranks,
        "named_s": round(median(seconds), 2),
        "named_worst_s": round(max(seconds), 2),
        "look_of_a_rank_ms": round(1000 * of_ranks, 1),
        "look_of_the_launcher_ms": round(1000 * of_launcher, 1),
        "share_of_a_core_percent": round(100 * of_ranks / POLL_INTERVAL_SECONDS, 3),
    }


def seconds_to_blame(parts: Sequence[NodeRanks], says: str) -> float:
    """Ask all ranks for the cause of the hang, which must be this."""
    began = time.monotonic()
    found = blamed_rank.find_culprit(inspect_all_ranks(parts))
    seconds = time.monotonic() - began
    assert found is not None
    assert found.message == says, found.message
    return seconds


def cost_of_a_look(parts: Sequence[NodeRanks], ranks: int) -> tuple[float, float]:
    """Processor time of each rank and of the launcher, seconds."""
    before = spent()
    own = time.process_time()
    for _ in range(LOOKS):
        blamed_rank.detect_slow_rank(inspect_all_ranks(parts, with_stacks=False))
    return (spent() - before) / ranks / LOOKS, (time.process_time() - own) / LOOKS


def spent() -> float:
    """Processor time of all ranks, seconds."""
    times = [process.cpu_times() for process in psutil.Process().children(recursive=True)]
    return sum(each.user + each.system for each in times)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--ranks", type=int, nargs="+", default=[8, 64])
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    rows = list[dict[str, Any]]()
    for ranks in options.ranks:
        rows.append(measure(ranks))
        print(rows[-1], flush=True)

    text = "\n".join(
        [
            "| ranks | median time to find the hung rank (s) | worst (s) | CPU per rank and poll (ms) | overhead |",
            "|---|---|---|---|---|",
            *(
                f"| {row['ranks']} | {row['named_s']} | {row['named_worst_s']} | {row['look_of_a_rank_ms']} "
                f"| {row['share_of_a_core_percent']} % of a core |"
                for row in rows
            ),
        ]
    )
    print(text)
    keep("hang", options.keep, {"rows": rows}, text)


if __name__ == "__main__":
    main()
