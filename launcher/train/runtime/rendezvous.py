"""Serve the rendezvous store for the ranks of a replica group, as ``torchrun`` does."""

from __future__ import annotations

import contextlib
import os
import time
from collections.abc import Iterator, Mapping
from functools import partial

#: How long rank 0 keeps the store open for the other ranks after it has finished.
EXIT_BARRIER_TIMEOUT_SECONDS = 300.0


@contextlib.contextmanager
def serve_store(env: Mapping[str, str] = os.environ) -> Iterator[None]:
    """Run the group's TCPStore on rank 0 during the block and, on success, up to 5 minutes more for the other ranks.

    All ranks must use this. Rank 0 waits for at most `EXIT_BARRIER_TIMEOUT_SECONDS`, and not at all if the block
    raises.
    """
    from torch.distributed import TCPStore

    address = (env["MASTER_ADDR"], int(env["MASTER_PORT"]))
    connect = partial(TCPStore, *address, wait_for_workers=False)
    server = connect(is_master=True) if env["RANK"] == "0" else None
    yield

    try:
        finished = (server or connect(is_master=False)).add("tft/ended", 1)
    except RuntimeError:  # Rank 0 has already exited, and this rank has finished its work too.
        return
    deadline = time.monotonic() + EXIT_BARRIER_TIMEOUT_SECONDS
    while server and finished < int(env["WORLD_SIZE"]) and time.monotonic() < deadline:
        time.sleep(0.05)
        finished = server.add("tft/ended", 0)
