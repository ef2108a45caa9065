"""Compare a step over TCP with the trainer's exchange and with gloo's all-reduce.

    python -m benchmarks.tcp_step [--groups 2 4 8] [--congestion cubic bbr] [--keep MACHINE]

Each group is one process that replays the buckets of the scale model (``support/scale.py``) on its TCP links, and
sleeps instead of computing. Requires root; takes seven minutes.
"""

from __future__ import annotations

import argparse
import time
from collections.abc import Callable, Iterator

import torch
from torch.distributed import AllreduceOptions

from benchmarks.exchange import ALL_REDUCE, GROUPS, TIMEOUT, time_methods
from benchmarks.support import scale
from benchmarks.support.links import hosts
from benchmarks.support.results import keep
from launcher.data.step_layout import plan_layout
from launcher.train.exchange.allreduce import TreeAllReduce
from launcher.train.exchange.gloo import WatchedGlooGroup

KIT = "the kit"
EMBEDDING_WEIGHTS = scale.VOCABULARY * scale.DIM
FORWARD_SECONDS = scale.STEP_SECONDS / 3
LAYER_SECONDS = (scale.STEP_SECONDS - FORWARD_SECONDS) / scale.LAYERS
#: The size of each bucket, and the time within the step at which it is complete.
BUCKETS = (
    (EMBEDDING_WEIGHTS, FORWARD_SECONDS),
    *((scale.LAYER_WEIGHTS, FORWARD_SECONDS + layer * LAYER_SECONDS) for layer in range(1, scale.LAYERS + 1)),
    (EMBEDDING_WEIGHTS, scale.STEP_SECONDS),
)


def step_methods(members: WatchedGlooGroup) -> Iterator[tuple[str, Callable[[], None]]]:
    totals = [torch.ones(size) for size, _ in BUCKETS]
    exchange = TreeAllReduce(members, torch.device("cpu"))
    exchange.timeout = TIMEOUT

    def complete_buckets() -> Iterator[torch.Tensor]:
        started = time.monotonic()
        for total, (_, seconds) in zip(totals, BUCKETS, strict=True):
            time.sleep(max(0, started + seconds - time.monotonic()))
            yield total

    def all_reduce() -> None:
        for total in complete_buckets():
            members.parent.allreduce([total], AllreduceOptions()).wait()

    def tree_all_reduce() -> None:
        exchange.start_step(plan_layout(members.num_members, members.num_members), members.member_index, totals)
        for bucket, total in enumerate(complete_buckets()):
            exchange.send(bucket, total)
        exchange.finish()

    yield ALL_REDUCE, all_reduce
    yield KIT, tree_all_reduce


def measure(groups: int, congestion: str) -> dict[str, float]:
    with hosts(groups, 0) as all_hosts:
        for host in all_hosts:
            host.scale_down_link(scale.TCP_BYTES_PER_SECOND)
            host.set_congestion_control(congestion)
        return time_methods(all_hosts, step_methods)


def main() -> None:
    parser = argparse.ArgumentParser(description=str(__doc__).splitlines()[0])
    parser.add_argument("--groups", type=int, nargs="+", default=GROUPS)
    parser.add_argument("--congestion", nargs="+", default=["cubic", "bbr"], help="TCP congestion control algorithms")
    parser.add_argument("--keep", metavar="MACHINE", default="", help="save the results, labeled with MACHINE")
    options = parser.parse_args()

    results = []
    rows = ["| Congestion control | Groups | gloo's all-reduce | The kit | Ratio |", "|---|---|---|---|---|"]
    print(*rows, sep="\n")
    for congestion in options.congestion:
        for groups in options.groups:
            seconds = measure(groups, congestion)
            results.append({"congestion": congestion, "groups": groups, "seconds": seconds})
            theirs, ours = seconds[ALL_REDUCE], seconds[KIT]
            rows.append(f"| {congestion.upper()} | {groups} | {theirs:.2f} s | {ours:.2f} s | {ours / theirs:.2f} |")
            print(rows[-1], flush=True)
    keep("tcp_step", options.keep, {"steps": results}, {"table": "\n".join(rows)})


if __name__ == "__main__":
    main()
