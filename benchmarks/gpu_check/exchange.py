"""Stress the gradient exchange between replica groups.

NCCL between groups cannot be tested without GPUs. This check runs as many exchanges as a day of training, alongside
FSDP traffic and a layer's computation, both after and during the backward pass. It then aborts exchanges repeatedly, as
happens when a group is lost. Later runs start with the fastest transport that passed.
"""

from __future__ import annotations

import contextlib
import json
import os
import re
import tempfile
import threading
import time
from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path
from typing import Any

from benchmarks import arena
from benchmarks.gpu_check.machine import Machine
from benchmarks.gpu_check.ranks import both_groups, last_line
from launcher.common.transport import Transport
from launcher.node.launch_spec import NO_WATCHDOG_ENV
from launcher.node.transport_choice import GPU_CHECK_REPORT, ORDERED_LAUNCH_ENV, node_fingerprint

#: Gradients that travel in a step, and the elements of each.
BUCKETS, SIZE = 20, 4096
#: Exchanges in each way, how often they are ended, and the width of the layer that is computed meanwhile.
LARGE, SMALL = (20_000, 50, 2048), (200, 3, 64)
#: Most seconds for the exchanges, and for the ends. GPUs that several ranks share are slow.
SECONDS, ABORT_SECONDS = 40.0, 40.0
#: Seconds for a rank to start, and for the others to notice that one hangs.
START, PATIENCE = 30.0, 20.0
SENDS = {
    Transport.OVERLAP: "over NCCL, during the backward pass",
    Transport.NCCL: "over NCCL, after the backward pass",
    Transport.TCP: "over TCP",
}
NCCL_LOG = {"NCCL_DEBUG": "INFO", "NCCL_DEBUG_SUBSYS": "INIT,NET"}


def answers(machine: Machine) -> Iterator[str]:
    exchanges, aborts, width = SMALL if machine.is_small else LARGE
    is_on_gpu = machine.device == "cuda"
    ranks = machine.ranks if is_on_gpu else 2
    seconds = (START + SECONDS + ABORT_SECONDS + PATIENCE) * arena.patience_factor
    problem: Exception | None = None
    works = Transport.TCP
    note(machine, Transport.NCCL)  # A check that hangs or is interrupted must veto overlap.

    for overlaps in (False, True):
        when = "during" if overlaps else "after"
        ends = aborts if is_on_gpu else 0
        with tempfile.TemporaryDirectory() as logs:
            env = {
                **NO_WATCHDOG_ENV,
                **NCCL_LOG,
                "NCCL_DEBUG_FILE": f"{logs}/%p",
                **(ORDERED_LAUNCH_ENV if overlaps else {}),
            }
            details = (machine.device, exchanges, ends, overlaps, width)
            try:
                found = both_groups(machine, hold, *details, env=env, ranks=ranks, is_one_job=True, seconds=seconds)
            except RuntimeError as error:
                problem = error
                yield f"- {when} the backward pass: **FAILED**: {last_line(error)}"
                break

            works = Transport.OVERLAP if overlaps else Transport.NCCL
            done, took, ended, connecting = found[0][0]
            yield f"- {when} the backward pass: {done:,} exchanges in {took:.0f} s. None hung; all sums were correct"
            if ended:
                yield f"- {ended} aborts: the groups always reconnected within {connecting:.1f} s"
            if not overlaps and (network := network_of(Path(logs))):
                yield f"- NCCL used the network {network} between the groups"
    yield note(machine, works)
    if problem is not None:
        raise problem


def note(machine: Machine, works: Transport) -> str:
    """Write down with which transport runs on this cluster are to begin, and say it."""
    if machine.is_small:
        return "- this was a reduced check, so later runs do not use its result"
    GPU_CHECK_REPORT.write_text(json.dumps({"transport": works.name, "with": node_fingerprint()}) + "\n")
    return f"- runs on this cluster will send gradients {SENDS[works]}"


def network_of(logs: Path) -> str:
    """What NCCL has said that it uses. The replica groups are two nodes for it."""
    said = "".join(path.read_text(errors="replace") for path in logs.iterdir())
    return ", ".join(sorted(set(re.findall(r"Using network (\w+)", said))))


def hold(device: str, exchanges: int, aborts: int, overlaps: bool, width: int) -> tuple[int, float, int, float]:
    """One rank. See `repeat`."""
    return repeat(Rank(device, overlaps, width), exchanges, aborts)


def repeat(rank: Rank, exchanges: int, aborts: int) -> tuple[int, float, int, float]:
    """Exchange again and again. Then end the exchange in the middle, and connect anew.

    Returns:
        How many exchanges were made, in how many seconds; how often they were ended, and the longest time to connect
        again.
    """
    import torch.distributed as dist

    rank.connect()
    rank.step()  # libraries are loaded, and the ranks connect

    steps = 0
    began = time.perf_counter()
    while steps * BUCKETS < exchanges and not rank.one_says(time.perf_counter() - began > SECONDS):
        for _ in range(10):
            rank.step()
        steps += 10
    took = time.perf_counter() - began

    times: list[float] = []
    began = time.perf_counter()
    while len(times) < aborts and not rank.one_says(time.perf_counter() - began > ABORT_SECONDS):
        rank.end_in_the_middle()
        dist.barrier(rank.all)
        ended = time.perf_counter()
        rank.connect()
        rank.step()
        times.append(time.perf_counter() - ended)
    return steps * BUCKETS, took, len(times), max(times, default=0.0)


class Rank:
    """A rank of one of the two groups, with the trainer's own exchange."""

    def __init__(self, device: str, overlaps: bool, width: int) -> None:
        import torch
        import torch.distributed as dist

        from launcher.train.exchange import nccl

        nccl.set_connect_timeout(timedelta(seconds=PATIENCE))
        if device == "cuda":
            torch.accelerator.set_device_index(int(os.environ["LOCAL_RANK"]))
        dist.init_process_group("cpu:gloo,cuda:nccl" if device == "cuda" else "gloo")
        self.all = dist.new_group(backend="gloo")
        """All ranks of both groups, over TCP."""
        half = dist.get_world_size() // 2
        self.group, self.number = divmod(dist.get_rank(), half)
        self.inside = [dist.new_group(list(range(first, first + half))) for first in (0, half)][self.group]

        self.exchange, self.members = between(device, timedelta(seconds=PATIENCE))
        self.exchange.overlaps = overlaps
        self.exchange.timeout = timedelta(seconds=PATIENCE)
        self.connections = 0

        width -= width % half  # each rank has an equal part
        self.layer = torch.ones(width, width, device=device)
        self.gradient = torch.ones(width // half, width, device=device)
        self.totals = [torch.zeros(SIZE, device=device) for _ in range(BUCKETS)]
        self.sums = 2.0 * torch.arange(BUCKETS, device=device)[:, None] + 1
        """What the totals must be."""

    def connect(self) -> None:
        """Connect to the same rank of the other group."""
        from torchft.process_group import reconfigure_with_store

        self.connections += 1
        place = f"{os.environ['MASTER_ADDR']}:{os.environ['MASTER_PORT']}/{self.number}/{self.connections}"
        reconfigure_with_store(self.members, place, self.group, 2, timedelta(seconds=PATIENCE))

    def step(self) -> None:
        """Gradients travel while FSDP and a layer work.

        Raises:
            RuntimeError: a sum is wrong.
        """
        import torch

        self._exchange(beside=self._layer)
        if (torch.stack(self.totals) != self.sums).any():
            raise RuntimeError(f"a sum is wrong: {[total.unique().tolist() for total in self.totals]}")

    def _exchange(self, beside: Any) -> None:
        from launcher.train import reduction_tree

        self.exchange.start_step(reduction_tree.plan_layout(2, 2), self.group, self.totals)
        for bucket, total in enumerate(self.totals):
            beside()
            self.exchange.send(bucket, total.fill_(bucket + self.group))
        self.exchange.finish()

    def _layer(self) -> None:
        """A layer of a backward pass: its weights come from all ranks, and each gets its part of the gradient."""
        import torch.distributed as dist

        dist.all_gather_single(self.layer, self.gradient, group=self.inside)
        dist.reduce_scatter_single(self.gradient, self.layer @ self.layer, group=self.inside)
        self.gradient.fill_(1)

    def end_in_the_middle(self) -> None:
        """Exchange until somebody ends the connections, as the trainer does when a group is lost."""
        moment = self.connections * 7 % 50 * 0.002  # another one each time
        ends = threading.Timer(moment, self.end)
        ends.start()
        with contextlib.suppress(Exception):
            while True:
                self._exchange(beside=lambda: None)
        ends.join()

    def end(self) -> None:
        """End the connections, from another thread."""
        self.members.abort_in_background()

    def one_says(self, it: bool) -> bool:
        """Whether any rank says so. All of them get the same answer."""
        import torch
        import torch.distributed as dist

        said = torch.tensor(int(it))
        dist.all_reduce(said, op=dist.ReduceOp.MAX, group=self.all)
        return bool(said)


def between(device: str, patience: timedelta) -> tuple[Any, Any]:
    """The trainer's exchange over NCCL, and its connections. On a CPU, they are those of gloo."""
    import torch
    from torchft.process_group import ProcessGroupGloo

    from launcher.train.exchange import nccl
    from launcher.train.exchange.allreduce import TreeAllReduce

    if device == "cuda":
        members = nccl.create_group(patience)
        return TreeAllReduce(
            members, torch.device("cuda", torch.accelerator.current_device_index()), over_tcp=False
        ), members
    members = ProcessGroupGloo(patience)
    return TreeAllReduce(members, torch.device("cpu"), over_tcp=False), members
