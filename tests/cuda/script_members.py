"""Two members of a user's script, whose NCCL group connects in its first operation and has no peer watch.

Usage: ``python -m tests.cuda.script_members POINT``. The second member loses power before its ``first-allreduce``, or
after a ``late-allreduce`` for which the first member has allowed more time. The first member continues alone, and
prints by how many seconds its failed all-reduce exceeded the timeout.
"""

from __future__ import annotations

import faulthandler
import os
import sys
import time
from datetime import timedelta
from functools import partial
from unittest import mock

import torch
import torch.distributed as dist
from torchft.process_group import reconfigure_with_store

from launcher.common.parent import die_with_parent
from launcher.train.exchange import nccl
from tests.cuda.members import GPU, PATIENCE_SECONDS, TIMEOUT, catch_error, report, run_members
from tests.support.packet_loss import lose_power

PATIENCE = timedelta(seconds=PATIENCE_SECONDS)
#: Long enough for NCCL's initialization in the background, and for torch to notice a timeout.
DELAY_SECONDS = 5.0


def allreduce(group: nccl.SafeNcclGroup, timeout: timedelta | None = None) -> None:
    group.allreduce([torch.zeros(8, device=GPU)], dist.AllreduceOptions()).wait(timeout)
    if error := group.errored():
        raise error


def run_until_fault(index: int, point: str, store_port: int) -> nccl.SafeNcclGroup:
    die_with_parent()
    os.environ["NCCL_HOSTID"] = f"node-{index}"
    torch.cuda.set_device(GPU)
    group = nccl.create_group(TIMEOUT)
    reconfigure_with_store(group, f"127.0.0.1:{store_port}/pair", index, 2, PATIENCE)
    if point == "late-allreduce":
        allreduce(group)
        if index == 1:
            time.sleep(TIMEOUT.total_seconds() + DELAY_SECONDS)
        allreduce(group, PATIENCE)
        allreduce(group)
    return group


def survive(point: str, store_port: int) -> None:
    group = run_until_fault(0, point, store_port)
    faulthandler.dump_traceback_later(PATIENCE_SECONDS, exit=True)
    started = time.monotonic()
    assert catch_error(partial(allreduce, group)) is not None
    blocked_seconds = time.monotonic() - started

    reconfigure_with_store(group, f"127.0.0.1:{store_port}/alone", 0, 1, PATIENCE)
    allreduce(group)
    report(round(blocked_seconds - TIMEOUT.total_seconds(), 1))


def suffer(point: str, store_port: int) -> None:
    _group = run_until_fault(1, point, store_port)
    time.sleep(DELAY_SECONDS)
    lose_power()


if __name__ == "__main__":
    faulthandler.enable()
    mock.patch("socket.gethostname", return_value="127.0.0.1").start()
    run_members([partial(survive, sys.argv[1])], [partial(suffer, sys.argv[1])])
