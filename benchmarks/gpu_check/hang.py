"""Check that a run identifies a hung rank while the other ranks wait for it in NCCL."""

from __future__ import annotations

import os
from collections.abc import Iterator

from benchmarks.arena import until
from benchmarks.gpu_check.machine import Machine, run
from launcher.train.injected_faults import HANG_IN_DATA


def answers(machine: Machine) -> Iterator[str]:
    if machine.ranks < 2:
        yield "- skipped: requires four GPUs, two per replica group"
        return

    # As in the configurations for GPUs: without it, NCCL's Flight Recorder is off.
    records = "--comm.trace_buf_size=500"
    with run(machine, [*machine.flags("94M"), "--training.steps=100000", records]) as training:
        training.full(2, more_steps=2)
        rank = training.told(1, "start")[-1]
        os.kill(rank["pid"], HANG_IN_DATA)
        until(lambda: training.told(1, "hang"), "the run identifies the hung rank")
        found = training.told(1, "hang")[0]

    verdict = "identified it" if found["rank"] == rank["rank"] else "blamed a DIFFERENT rank"
    yield f"- rank {rank['rank']} was made to hang, and the run {verdict}: {found['text']}"
