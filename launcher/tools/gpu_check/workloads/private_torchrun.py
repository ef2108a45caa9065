"""Close the ports of a check's torchrun command, without changing the command or its script.

The check copies this file as ``sitecustomize.py`` next to the script, so each of its Python processes runs it first.
torchrun then opens no port, and the ranks start their own store behind a gate, as those of the built-in trainer do.
"""

import os
import sys
import traceback


def keep_store_in_torchrun() -> None:
    """Give torchrun a store without a port, which is enough on a single node."""
    from torch.distributed import HashStore
    from torch.distributed.elastic.rendezvous import static_tcp_rendezvous

    vars(static_tcp_rendezvous)["TCPStore"] = lambda *args, **options: HashStore()


def close_ports_of_rank() -> object:
    """Return the store that rank 0 must keep."""
    sys.path.append(os.environ["GPU_CHECK_KIT"])
    from launcher.train.gate.patches import close_ports
    from launcher.train.gate.process import Gate

    trust_local_users = os.environ["GPU_CHECK_TRUST_LOCAL_USERS"] == "on"
    return close_ports(Gate(os.environ["GPU_CHECK_KEY"].encode(), trust_local_users=trust_local_users))


if __name__ == "sitecustomize":
    try:
        if sys.orig_argv[1:3] == ["-m", "torch.distributed.run"]:
            keep_store_in_torchrun()
        elif "TORCHELASTIC_RUN_ID" in os.environ and sys.orig_argv[1] == "-u":  # torchrun starts a rank with -u.
            group_store = close_ports_of_rank()
    except Exception:  # Python would only print the error, and continue with open ports.
        traceback.print_exc()
        os._exit(1)
