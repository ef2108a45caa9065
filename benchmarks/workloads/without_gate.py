"""Leave the ranks' ports open, as the baseline of `benchmarks.gate_cost`, which installs this as ``sitecustomize.py``.

The kit has no such setting: with TFT_TRUST_LOCAL_USERS=on, connections still pass through the gate.
"""

import os
import sys
from types import SimpleNamespace


def open_group_store(gate: None) -> object:
    from torch.distributed import TCPStore

    if os.environ["RANK"] != "0":
        return None
    return TCPStore(os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"]), is_master=True, wait_for_workers=False)


REPLACED_MODULES = {
    "launcher.train.gate.process": SimpleNamespace(Gate=lambda *args, **options: None),
    "launcher.train.gate.patches": SimpleNamespace(close_ports=open_group_store),
}

if __name__ == "sitecustomize":
    sys.modules.update(REPLACED_MODULES)  # type: ignore[arg-type]
