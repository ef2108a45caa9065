"""The gate between two network namespaces: a translated address, an outage and a lost host."""

import ctypes
import os
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch.distributed as dist

from launcher.train.exchange.peer_watch import PEER_TIMEOUT_SECONDS
from launcher.train.gate import patches
from launcher.train.gate.process import ROUTE_HOST, Endpoint, Gate
from tests.support.exchange import member_processes, receive_result
from tests.support.gates import KEY
from tests.support.privileges import NAMESPACES
from tests.system_packages import install_system_packages

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default"), pytest.mark.needs(NAMESPACES)]

CLONE_NEWNET = 0x40000000
HOST, CLIENT, SERVICE = "10.9.0.1", "10.9.0.2", "10.9.0.100"
GROUP_PORT, QUORUM_PORT = 20000, 20001
#: The client's kernel rewrites the service's address to the host's, as Kubernetes does.
TRANSLATION = f"""
table ip nat {{
    chain output {{ type nat hook output priority -100; ip daddr {SERVICE} dnat to {HOST}; }}
}}
"""


def ip(command):
    subprocess.run(["ip", *command.split()], check=True, timeout=60)


def enter_own_network(pipe):
    assert ctypes.CDLL(None).unshare(CLONE_NEWNET) == 0
    ip("link set lo up")
    pipe.send(os.getpid())
    return pipe.recv()


def serve_stores(pipe, name):
    ip(f"link add host type veth peer name client netns {enter_own_network(pipe)}")
    ip(f"address add {HOST}/24 dev host")
    ip("link set host up")
    gate = Gate(KEY)
    _stores = [patches.host_store(gate, door) for door in doors(name)]
    pipe.send("serving")
    while True:
        ip(f"link set host {pipe.recv()}")
        pipe.send("done")


def doors(name):
    """Return the doors of a group's store and of a quorum's store."""
    quorum = Endpoint(host=name, port=QUORUM_PORT, dead_peer_seconds=PEER_TIMEOUT_SECONDS)
    return Endpoint(host=name, port=GROUP_PORT), quorum


def use_stores(pipe, name):
    enter_own_network(pipe)
    ip(f"address add {CLIENT}/24 dev client")
    ip("link set client up")
    if name == SERVICE:
        subprocess.run(["nft", "--file", "-"], input=TRANSLATION, text=True, check=True, timeout=60)
    gate = Gate(KEY)
    routes = [patches.open_route(gate, door) for door in doors(name)]
    group, quorum = (dist.TCPStore(ROUTE_HOST, port, timeout=timedelta(seconds=60)) for port in routes)
    with ThreadPoolExecutor() as pool:
        pipe.send((group.add("calls", 1), quorum.add("calls", 1)))
        blocked = pool.submit(quorum.wait, ["never"])
        pipe.recv()
        cut_at = time.monotonic()
        pipe.send((isinstance(blocked.exception(50), dist.DistError), time.monotonic() - cut_at))
    pipe.recv()
    pipe.send(group.add("calls", 1))


def run_node(pipe, _, number, __, name):
    (serve_stores, use_stores)[number](pipe, name)


def connect_nodes(host, client):
    receive_result(host)
    host.send(receive_result(client))
    receive_result(host)
    client.send("start")
    assert receive_result(client) == (1, 1)


@pytest.mark.release
def test_stores_work_behind_address_translation():
    install_system_packages(["nftables"], ["nft"])
    with member_processes(2, run_node, SERVICE) as (host, client):
        connect_nodes(host, client)


def test_outage_fails_a_blocked_call_between_groups_but_the_store_of_a_group_survives():
    with member_processes(2, run_node, HOST) as (host, client):
        connect_nodes(host, client)
        host.send("down")
        receive_result(host)
        client.send("cut")
        has_failed, seconds = receive_result(client)
        assert has_failed
        assert seconds < 2 * PEER_TIMEOUT_SECONDS
        time.sleep(3)  # The outage now exceeds the timeout between groups by far.
        host.send("up")
        receive_result(host)
        client.send("restored")
        assert receive_result(client) == 2
