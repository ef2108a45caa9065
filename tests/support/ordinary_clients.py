"""Call ports with the ordinary clients of a store, of torchft's manager and of HTTP, and print those that are served.

Usage: ``python ordinary_clients.py HOST:PORT …``. gloo's idle listeners accept a connection, but never respond. The
program also calls its own server of each kind, and fails unless those respond, so that silence is meaningful.
"""

import contextlib
import http.client
import os
import sys
import threading
import time
from datetime import timedelta

import torch.distributed as dist

from launcher.common.protocol.torchft_adapter import load_native_module

TIMEOUT = timedelta(seconds=20)
#: How much longer than the program's own servers the others may take.
GRACE_SECONDS = 2.0
UNPATCHED_INIT = dist.TCPStore.__init__


def is_served(host, port):
    """Call a store briefly, as a process without a gate does."""
    try:
        store = dist.TCPStore.__new__(dist.TCPStore)
        UNPATCHED_INIT(store, host, port, is_master=False, wait_for_workers=False, timeout=timedelta(seconds=1))
        store.num_keys()
    except dist.DistError:
        return False
    return True


def call_store(host, port):
    dist.TCPStore(host, port, is_master=False, wait_for_workers=False, timeout=TIMEOUT).num_keys()


def call_manager(host, port):
    try:
        NATIVE.ManagerClient(f"http://{host}:{port}", TIMEOUT)._checkpoint_metadata(0, TIMEOUT)
    except RuntimeError as error:
        if "rank not found" not in str(error):
            raise


def call_http(host, port):
    source = ("127.0.0.3", 0) if host.startswith("127.") else None
    client = http.client.HTTPConnection(host, port, timeout=TIMEOUT.total_seconds(), source_address=source)
    client.request("HEAD", "/")
    client.getresponse()


def report_if_served(client, address):
    host, _, port = address.rpartition(":")
    with contextlib.suppress(Exception):
        client(host, int(port))
        os.write(1, f"\nserved: {client.__name__} {address}\n".encode())


def call_own_servers():
    store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    call_store("127.0.0.1", store.port)
    lighthouse = NATIVE.LighthouseServer(bind="127.0.0.1:0", min_replicas=1)
    port = int(lighthouse.address().rpartition(":")[2])
    call_http("127.0.0.1", port)
    manager = NATIVE.ManagerServer(
        replica_id="own", lighthouse_addr=f"http://127.0.0.1:{port}", hostname="127.0.0.1", bind="127.0.0.1:0",
        store_addr="", world_size=1, heartbeat_interval=TIMEOUT, connect_timeout=TIMEOUT, quorum_retries=0,
    )  # fmt: skip
    call_manager("127.0.0.1", int(manager.address().rpartition(":")[2]))


if __name__ == "__main__":
    NATIVE = load_native_module()
    for argument in sys.argv[1:]:
        for call in (call_store, call_manager, call_http):
            threading.Thread(target=report_if_served, args=(call, argument), daemon=True).start()
    call_own_servers()
    time.sleep(GRACE_SECONDS)
    os._exit(0)
