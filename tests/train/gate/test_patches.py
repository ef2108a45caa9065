"""Programs that work without the gate work with it, and a process without the run's key is not served."""

import multiprocessing
import os
import signal
import socket
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from functools import partial
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from torchft.checkpointing import http_transport
from torchft.process_group import ProcessGroupBabyGloo, create_store_client, reconfigure_with_store

from launcher.common.network import free_port
from launcher.common.protocol import secret
from launcher.train.gate import patches
from launcher.train.gate.process import ROUTE_HOST, SERVER_HOST, Endpoint, Gate
from tests.support.exchange import member_processes, receive_result
from tests.support.gates import KEY, ThreadGate
from tests.support.ordinary_clients import is_served
from tests.support.packet_loss import lose_power
from tests.support.privileges import OTHER_USERS, SOCKET_FILTERS
from tests.support.rank_processes import run_in_processes

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

TIMEOUT = timedelta(seconds=60)
KEPT_ALIVE = []


def start_rank(port, rank, size=2, **options):
    os.environ.update(MASTER_ADDR="127.0.0.1", MASTER_PORT=str(port), RANK=str(rank), WORLD_SIZE=str(size))
    os.environ["GLOO_SOCKET_IFNAME"] = "lo"
    mock.patch("socket.gethostname", return_value="127.0.0.1").start()
    gate = Gate(KEY, **options)
    KEPT_ALIVE.append(patches.close_ports(gate))
    return gate


def sum_after_signals(port, rank):
    gate = start_rank(port, rank)
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1):  # Slurm signals all processes of a job.
        gate.process.send_signal(number)
    own_store = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    dist.init_process_group("gloo", init_method=f"tcp://localhost:{port}", rank=rank, world_size=2)
    total = torch.tensor(rank + 1)
    dist.all_reduce(total)
    return int(total), is_served("127.0.0.1", own_store.port)


def test_ranks_meet_under_any_host_name_after_slurms_signals_and_keep_their_own_stores():
    assert run_in_processes(2, partial(sum_after_signals, free_port())) == [(3, True)] * 2


def host_store_on_master_port(port, rank):
    start_rank(port, rank)
    is_master = rank == 0
    positional = dist.TCPStore("127.0.0.1", port, 2, is_master, TIMEOUT)
    named = dist.TCPStore(host_name="localhost", port=port, world_size=2, is_master=is_master, timeout=TIMEOUT)
    positional.set(f"rank/{rank}", "here")
    value = named.get(f"rank/{1 - rank}")
    named.set(f"done/{rank}", "yes")
    if is_master:
        named.wait(["done/1"])
    return value


def test_script_that_hosts_a_store_on_the_master_port_gets_the_groups_store():
    assert run_in_processes(2, partial(host_store_on_master_port, free_port())) == [b"here"] * 2


def call_group_store(trust_local_users, _):
    door = free_port()
    gate = start_rank(door, 0, size=1, trust_local_users=trust_local_users)
    server = KEPT_ALIVE[-1].port
    with pytest.raises(ConnectionError, match="failed to authenticate"):
        secret.connect(("127.0.0.1", door), 30, b"the key of another run")
    route = patches.open_route(gate, Endpoint(host="127.0.0.1", port=door))
    served = {"owner": is_served(ROUTE_HOST, route), "door": is_served("127.0.0.1", door)}
    os.seteuid(65534)
    return served | {"route": is_served(ROUTE_HOST, route), "server": is_served(SERVER_HOST, server)}


@pytest.mark.needs(OTHER_USERS)
@pytest.mark.parametrize("is_trusted", [False, True])
def test_trusting_local_users_opens_only_the_loopback_ports(is_trusted):
    (served,) = run_in_processes(1, partial(call_group_store, is_trusted))
    assert served == {"owner": True, "door": False, "route": is_trusted, "server": is_trusted}


def listen_during_rendezvous(port, rank):
    start_rank(port, rank)
    store = dist.TCPStore("127.0.0.1", port)
    if rank == 1:
        store.wait(["listening"])
    with ThreadPoolExecutor() as pool:
        group = pool.submit(dist.ProcessGroupGloo, dist.PrefixStore("gloo", dist.TCPStore("127.0.0.1", port)), rank, 2)
        time.sleep(0.2)  # Rank 0 is now waiting for rank 1.
        listener = socket.create_server(("127.0.0.1", 0))
        store.set("listening", "yes")
        KEPT_ALIVE.append(group.result())
    with listener, socket.create_connection(listener.getsockname(), 30) as client, listener.accept()[0] as accepted:
        client.sendall(b"hello")
        return accepted.recv(5)


def test_listener_that_is_opened_during_a_gloo_rendezvous_stays_reachable():
    assert run_in_processes(2, partial(listen_during_rendezvous, free_port())) == [b"hello"] * 2


def join_with_other_token(port, rank):
    start_rank(port, rank)
    store = dist.TCPStore("127.0.0.1", port)
    if rank == 1:
        mock.patch.object(dist.TCPStore, "compare_set", return_value=b"another token").start()
    with pytest.raises(dist.DistNetworkError) as caught:
        dist.ProcessGroupGloo(store, rank, 2, TIMEOUT)
    KEPT_ALIVE.append(caught)
    return str(caught.value)


def test_gloo_member_without_the_token_is_rejected():
    for error in run_in_processes(2, partial(join_with_other_token, free_port())):
        assert "does not belong to this run" in error


def sum_in_baby_group(port, rank):
    start_rank(port, rank)
    multiprocessing.current_process().daemon = False
    group = ProcessGroupBabyGloo(TIMEOUT)
    KEPT_ALIVE.append(group)
    reconfigure_with_store(group, f"127.0.0.1:{port}/quorum", rank, 2, TIMEOUT)
    total = torch.tensor([rank + 1.0])
    group.allreduce([total], dist.AllreduceOptions()).wait()
    dist.TCPStore("127.0.0.1", port).set(f"done/{rank}", "yes")
    dist.TCPStore("127.0.0.1", port).wait(["done/0", "done/1"])
    group.shutdown()
    return float(total)


def test_subprocess_of_a_baby_process_group_reaches_the_store():
    assert run_in_processes(2, partial(sum_in_baby_group, free_port())) == [3.0] * 2


def heal_over_http(_):
    start_rank(free_port(), 0, size=1)
    source = http_transport.HTTPTransport(TIMEOUT, num_chunks=0)
    source.send_checkpoint([1], 7, {"weight": 3}, TIMEOUT)
    state = source.recv_checkpoint(0, source.metadata(), 7, TIMEOUT)
    with pytest.raises(ConnectionError):
        urllib.request.build_opener(urllib.request.ProxyHandler({})).open(f"{source.address()}7/full", timeout=30)
    return state


def test_state_of_a_script_is_served_only_with_the_key():
    assert run_in_processes(1, heal_over_http) == [{"weight": 3}]


def host_stores_until_power_loss(pipe, *_):
    door = Endpoint(host="127.0.0.1", dead_peer_seconds=patches.PEER_TIMEOUT_SECONDS)
    _ours, port = patches.host_store(ThreadGate(KEY), door)
    upstream = dist.TCPStore("127.0.0.1", 0, is_master=True, wait_for_workers=False)
    pipe.send((port, upstream.port))
    pipe.recv()
    lose_power()


@pytest.mark.needs(SOCKET_FILTERS)
def test_store_request_fails_after_power_loss_of_host_while_upstream_still_waits():
    timeout = timedelta(seconds=2)
    with ThreadPoolExecutor() as pool, member_processes(1, host_stores_until_power_loss) as (pipe,):
        port, upstream_port = receive_result(pipe)
        door = Endpoint(host="127.0.0.1", port=port, dead_peer_seconds=patches.PEER_TIMEOUT_SECONDS)
        addresses = f"{ROUTE_HOST}:{patches.open_route(ThreadGate(KEY), door)}/a", f"127.0.0.1:{upstream_port}/a"
        stores = [create_store_client(address, timeout) for address in addresses]
        ours, upstream = (pool.submit(store.wait, ["key"]) for store in stores)
        pipe.send("connected")
        assert isinstance(ours.exception(10), dist.DistError)
        assert not upstream.done(), "torch now limits the wait for a lost store itself"


def test_route_logs_why_it_failed(capfd):
    closed = free_port()
    route = patches.open_route(ThreadGate(KEY), Endpoint(host="127.0.0.1", port=closed))
    with socket.create_connection((ROUTE_HOST, route), 30) as client:
        assert client.recv(1) == b""
    assert f"could not connect to 127.0.0.1:{closed}: [Errno 111] Connection refused" in capfd.readouterr().err
