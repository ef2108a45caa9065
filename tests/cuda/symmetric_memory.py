"""Two ranks behind their gates allocate the memory of asynchronous tensor parallelism, and print its number of ranks.

torch uses the store for that while it holds the GIL, so a gate in a thread of the rank would deadlock.
"""

import faulthandler
import os
from functools import partial

import torch
import torch.distributed as dist
from torch.distributed._symmetric_memory import get_symm_mem_workspace

from launcher.common.network import free_port
from launcher.common.parent import die_with_parent
from launcher.train.gate.patches import close_ports
from launcher.train.gate.process import Gate
from tests.cuda.members import PATIENCE_SECONDS, report, run_members
from tests.support.gates import KEY


def allocate(rank, _):
    die_with_parent()
    faulthandler.dump_traceback_later(PATIENCE_SECONDS, exit=True)
    os.environ["RANK"] = str(rank)
    _store = close_ports(Gate(KEY))
    torch.cuda.set_device(rank)
    dist.init_process_group("gloo")
    workspace = get_symm_mem_workspace(dist.group.WORLD.group_name, 1024)
    report(workspace.world_size)
    dist.barrier()


if __name__ == "__main__":
    faulthandler.enable()
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(free_port()), WORLD_SIZE="2")
    os.environ["TORCH_SYMM_MEM_DISABLE_MULTICAST"] = "1"  # The stubs have no NVLink.
    run_members([partial(allocate, rank) for rank in range(2)])
