"""Stress NCCL between replica groups as torchtitan's own trainer uses it, with this kit's and torchft's groups.

Each gradient is summed separately during the backward pass. `launcher.train.exchange.nccl` explains what this kit
changes in torchft's process group, and why. Only this kit's process group has to pass.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from datetime import timedelta
from typing import Any

from benchmarks import arena
from benchmarks.gpu_check.exchange import LARGE, PATIENCE, SMALL, START, Rank, repeat
from benchmarks.gpu_check.machine import Machine
from benchmarks.gpu_check.ranks import both_groups, last_line
from launcher.node.launch_spec import NO_WATCHDOG_ENV
from launcher.node.transport_choice import ORDERED_LAUNCH_ENV

#: Most seconds for one group: its start, the sums, and the ends of its connections.
SECONDS = START + 70.0


def answers(machine: Machine) -> Iterator[str]:
    sums, aborts, width = SMALL if machine.is_small else LARGE
    is_on_gpu = machine.device == "cuda"
    ways = {"this kit's process group": {**NO_WATCHDOG_ENV, **ORDERED_LAUNCH_ENV}, "torchft's own group": {}}
    for name, env in ways.items() if is_on_gpu else [("gloo", {})]:
        is_ours = name != "torchft's own group"
        details = (machine.device, sums, aborts if is_on_gpu else 0, width, is_ours)
        ranks = machine.ranks if is_on_gpu else 2
        seconds = SECONDS * arena.patience_factor
        try:
            found = both_groups(machine, hold, *details, env=env, ranks=ranks, is_one_job=True, seconds=seconds)
        except RuntimeError as error:
            yield f"- {name}: **{last_line(error)}**"
            if is_ours:
                raise
            continue
        done, took, ended, _ = found[0][0]
        yield f"- {name}: {done:,} sums in {took:.0f} s, with {ended} aborts. All sums were correct"


def hold(device: str, sums: int, aborts: int, width: int, is_ours: bool) -> tuple[int, float, int, float]:
    """One rank. See `repeat`."""
    return repeat((SumsAlone if is_ours else OfTorchft)(device, True, width), sums, aborts)


class SumsAlone(Rank):
    """A rank that sums each gradient by itself."""

    def _exchange(self, beside: Any) -> None:
        from torch.distributed import AllreduceOptions

        for bucket, total in enumerate(self.totals):
            beside()
            self.members.allreduce([total.fill_(bucket + self.group)], AllreduceOptions()).wait()
        if error := self.members.errored():
            raise error


class OfTorchft(SumsAlone):
    """Sums with the process group that torchft makes by itself."""

    def __init__(self, device: str, overlaps: bool, width: int) -> None:
        from torchft.process_group import ProcessGroupNCCL

        super().__init__(device, overlaps, width)
        for name in ("TORCH_NCCL_ASYNC_ERROR_HANDLING", "TORCH_NCCL_WAIT_TIMEOUT_DUMP_MILSEC"):
            os.environ.pop(name, None)  # this kit's process group wants them
        self.members = ProcessGroupNCCL(timedelta(seconds=PATIENCE))

    def end(self) -> None:
        self.members.abort()
