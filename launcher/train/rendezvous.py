"""The store through which all ranks of a replica group find each other, as ``torchrun`` has one."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from functools import partial

#: Seconds at the end for which rank 0 waits for the others.
EXIT_BARRIER_TIMEOUT_SECONDS = 300.0


@contextlib.contextmanager
def serve_store(env: Mapping[str, str] = os.environ) -> Iterator[None]:
    """Serve the store. Rank 0 has it, and so ends last."""
    from torch.distributed import TCPStore

    place = (env["MASTER_ADDR"], int(env["MASTER_PORT"]))
    connect = partial(TCPStore, *place, wait_for_workers=False)
    served = connect(is_master=True) if env["RANK"] == "0" else None
    yield

    try:
        ended = (served or connect(is_master=False)).add("tft/ended", 1)
    except RuntimeError:  # rank 0 has ended long ago, and this rank has done its work, too
        return
    deadline = time.monotonic() + EXIT_BARRIER_TIMEOUT_SECONDS
    while served and ended < int(env["WORLD_SIZE"]) and time.monotonic() < deadline:
        time.sleep(0.05)
        ended = served.add("tft/ended", 0)
