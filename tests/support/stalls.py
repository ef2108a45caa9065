"""Stalls that a test injects into a rank. The trainer imports this with ``--experimental.custom_import``.

A rank stalls for as long as the file ``$STALLS/<place>.<replica>.<rank>`` exists, and creates ``<that file>.reached``.
If ``$STALLS/slow.<pid>`` exists, each micro-batch of that process is delayed by the number of seconds in the file.
"""

import contextlib
import ctypes
import os
import shlex
import time
from functools import partial
from pathlib import Path

from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.membership import lateness
from launcher.train.quorum.step_messages import InterGroupMessage
from launcher.train.runtime.injected_faults import add_pre_hook
from launcher.train.runtime.recorder import recorder
from launcher.train.step import micro_batches

if os.environ.get("FORGET_DELAYS"):  # Otherwise each stall doubles the timeout for the next one.
    lateness.DELAY_MEMORY_SECONDS = 0.0


def stall(place: str) -> None:
    marker = Path(os.environ["STALLS"], f"{place}.{os.environ['REPLICA_GROUP_ID']}.{os.environ['RANK']}")
    if not marker.exists():
        return
    Path(f"{marker}.reached").touch()
    if place == "gil":  # A function of a PyDLL keeps the GIL.
        ctypes.PyDLL(None).system(f"while [ -e {shlex.quote(str(marker))} ]; do sleep 0.1; done".encode())
    with recorder().busy("checkpoint") if place == "save" else contextlib.nullcontext():
        while marker.exists():
            time.sleep(0.05)


def slow_down() -> None:
    with contextlib.suppress(FileNotFoundError):
        time.sleep(float(Path(os.environ["STALLS"], f"slow.{os.getpid()}").read_text() or 0))


add_pre_hook(micro_batches.MicroBatchLoader, "take", slow_down)
for name in ("data", "gil", "save"):
    add_pre_hook(micro_batches.MicroBatchLoader, "take", partial(stall, name))
add_pre_hook(GroupNetwork, "flush", partial(stall, "exchange"))
add_pre_hook(InterGroupMessage, "all_reduce", partial(stall, "message"))
