"""Records when a transfer may be holding up a simulated GPU whose host has moved on, as it does with real NCCL::

python -m tests.gpu.waiting
"""

from __future__ import annotations

import json
from concurrent.futures import ThreadPoolExecutor

import torch

from launcher.data.step_layout import plan_layout
from launcher.train.exchange.allreduce import TreeAllReduce
from tests.gpu.stalls import GPU, Echo


def main() -> None:
    torch.cuda.set_device(GPU)
    exchange = TreeAllReduce(Echo(), GPU, over_tcp=False)
    exchange.overlaps = True
    total = torch.ones(64, device=GPU)
    exchange.start_step(plan_layout(2, 2), 0, [total])
    exchange.send(0, total.mul_(2))
    exchange.flush()

    may_block = {}
    with ThreadPoolExecutor(1) as other_thread:
        may_block["computing"] = other_thread.submit(exchange.may_block_device).result()
        exchange._ready_events[0].synchronize()
        may_block["transferring"] = other_thread.submit(exchange.may_block_device).result()
        torch.cuda.synchronize()
        may_block["idle"] = other_thread.submit(exchange.may_block_device).result()
    print(json.dumps(may_block))


if __name__ == "__main__":
    main()
