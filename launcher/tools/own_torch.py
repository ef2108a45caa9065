"""What `launcher doctor` runs on a node in the Python of the run, which may have torch and nothing of this kit::

    python own_torch.py BACKENDS RANKS NODES NODE

``BACKENDS`` are those of torch: ``gloo``, ``nccl``, or both as ``cpu:gloo,cuda:nccl``. It judges nothing.
`launcher/tools/probe.py` passes on what it prints: facts as lines of JSON, or the error of torch.
"""

import json
import os
import sys
import time
from datetime import timedelta
from typing import Any

#: Time for all ranks to meet, and for a sum.
PROCESS_GROUP_TIMEOUT = timedelta(minutes=3)
#: Bytes that ranks sum over each backend, and how often.
ALLREDUCE_BYTES = {"nccl": 1 << 30, "gloo": 16 << 20}
REPETITIONS = 5


def main(backends: str, ranks: int, nodes: int, node: int) -> None:
    import torch

    if "nccl" in backends:
        torch.cuda.init()  # fails with the reason, where is_available() only says no
    emit(torch=torch.__version__, gpus=torch.cuda.device_count())
    if nodes * ranks > 1:
        from torch.multiprocessing import spawn

        spawn(measure_bandwidth, (backends, ranks, nodes, node), ranks)


def emit(**facts: Any) -> None:
    print(json.dumps(facts), flush=True)


def measure_bandwidth(local: int, backends: str, ranks: int, nodes: int, node: int) -> None:
    """One rank. All of them meet, and sum at the same time: each with its likes on the other nodes, as replica groups
    do."""
    import torch
    import torch.distributed as dist

    count = nodes * ranks
    os.environ.update(RANK=str(node * ranks + local), LOCAL_RANK=str(local), WORLD_SIZE=str(count))
    if interfaces := os.environ.get("TFT_INTERFACES"):
        names = interfaces.split(",")
        os.environ["GLOO_SOCKET_IFNAME"] = names[local % len(names)]
    if "nccl" in backends:
        torch.cuda.set_device(local)
    dist.init_process_group(backends, timeout=PROCESS_GROUP_TIMEOUT)
    peers = None
    if nodes > 1:
        peers, _ = dist.new_subgroups_by_enumeration([[*range(first, count, ranks)] for first in range(ranks)])

    speeds = {}
    for backend in filter(backends.__contains__, ALLREDUCE_BYTES):
        numbers = torch.zeros(ALLREDUCE_BYTES[backend] // 4, device="cuda" if backend == "nccl" else "cpu")
        seconds = [time_allreduce(numbers, peers) for _ in range(1 + REPETITIONS)][1:]  # the first one connects
        # Each rank sends so many bytes, whichever way a sum takes.
        speeds[backend] = ALLREDUCE_BYTES[backend] * 2 * (1 - 1 / dist.get_world_size(peers)) / min(seconds)
    if dist.get_rank() == 0:
        emit(ranks=count, bytes_per_second=speeds)
    dist.barrier()  # nobody leaves before the others have finished
    dist.destroy_process_group()


def time_allreduce(numbers: Any, peers: Any) -> float:
    import torch.distributed as dist

    began = time.monotonic()
    dist.all_reduce(numbers, group=peers)
    numbers[0].item()  # a GPU has finished then, too
    return time.monotonic() - began


if __name__ == "__main__":
    main(sys.argv[1], *map(int, sys.argv[2:]))
