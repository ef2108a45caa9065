"""Put a rank's servers behind its gate.

- The group's store, torchft's stores and its manager listen on loopback, and their clients use routes.
- A new gloo group verifies its connections with a token from the store. gloo's listeners stay open, but a later
  connection never becomes a member.
- A script's heal starts with the same handshake as a door.

Stores that a script creates itself are left alone.
"""

from __future__ import annotations

import dataclasses
import functools
import hmac
import http.client
import os
import secrets
import socket
import urllib.request
from types import SimpleNamespace
from typing import Any

import torch
import torch.distributed as dist
import torchft.manager
import torchft.process_group
from torchft.checkpointing import http_transport

from launcher.common.logs import ignore_errors
from launcher.common.loopback import require_tcp_key
from launcher.common.protocol import secret, torchft_adapter
from launcher.train.exchange.peer_watch import PEER_TIMEOUT_SECONDS
from launcher.train.exchange.rendezvous import inet_sockets, split_store_address
from launcher.train.gate.process import (
    HANDSHAKE_TIMEOUT_SECONDS,
    ROUTE_HOST,
    SERVER_HOST,
    Endpoint,
    Gate,
    listen_as_door,
    listen_as_route,
    nccl_defaults,
)

#: How long a rank waits for rank 0 to start the group's store. This is torch's default.
STORE_START_TIMEOUT_SECONDS = 300.0


def close_ports(gate: Gate) -> dist.TCPStore | None:
    """Patch torch and torchft before the rank opens a port. Return the group's store on rank 0, which must keep it."""
    for name, value in nccl_defaults(gate.run_key).items():
        os.environ.setdefault(name, value)
    protect_gloo()
    protect_rendezvous(gate)
    _protect_manager(gate)
    _protect_heals(gate.run_key)
    return _protect_group_store(gate)


@functools.cache
def open_route(gate: Gate, door: Endpoint) -> int:
    """Return the port of the route to ``door``. The number of routes grows only when another group restarts."""
    listener = listen_as_route()
    port: int = listener.getsockname()[1]
    gate.forward(listener, Endpoint(), door)
    return port


# -- Stores --------------------------------------------------------------------------------------


def host_store(gate: Gate, door: Endpoint) -> tuple[dist.TCPStore, int]:
    """Start a store behind ``door``, and return it with the door's port, which is a free one if ``door`` has none."""
    door_listener = listen_as_door(door.port)
    door = dataclasses.replace(door, port=door_listener.getsockname()[1])
    with socket.socket() as probe:  # The server and its route need a port that is free on both addresses.
        probe.bind(("", 0))
        server = Endpoint(port=probe.getsockname()[1])

    listener = socket.socket()
    require_tcp_key(listener, gate.tcp_key)  # The key is set first, so that the port is never open.
    listener.bind((SERVER_HOST, server.port))
    listener.listen(socket.SOMAXCONN)
    gate.forward(listen_as_route(server.port), Endpoint(), server)
    gate.forward(door_listener, door, server)
    descriptor = listener.detach()
    store = dist.TCPStore(ROUTE_HOST, server.port, is_master=True, wait_for_workers=False, master_listen_fd=descriptor)
    return store, door.port


def _protect_group_store(gate: Gate) -> dist.TCPStore | None:
    os.environ["TORCHELASTIC_USE_AGENT_STORE"] = "True"  # Otherwise, `init_process_group` would start another store.
    door = Endpoint(
        host=os.environ["MASTER_ADDR"],
        port=int(os.environ["MASTER_PORT"]),
        start_seconds=STORE_START_TIMEOUT_SECONDS,
    )
    server = host_store(gate, door)[0] if os.environ["RANK"] == "0" else None
    route_port = open_route(gate, door)
    original = dist.TCPStore.__init__

    def init(
        store: dist.TCPStore,
        host_name: str,
        port: int,
        world_size: int | None = None,
        is_master: bool = False,
        *args: Any,
        **options: Any,
    ) -> None:
        # A script may use any name for the host, such as localhost, and may start the store on rank 0.
        if port == door.port and host_name != ROUTE_HOST:
            host_name, port, is_master = ROUTE_HOST, route_port, False
        original(store, host_name, port, world_size, is_master, *args, **options)

    dist.TCPStore.__init__ = init  # type: ignore[method-assign,assignment]
    return server


def protect_rendezvous(gate: Gate) -> None:
    """Protect the stores at which the replica groups meet, and make their requests fail if a node is lost.

    Works around: after its timeout, a store client waits for a lost server without any limit.
    """

    def create_store(host_name: str, port: int, is_master: bool, **options: Any) -> object:
        if not is_master:
            return dist.TCPStore(host_name, port, is_master=False, **options)
        store, door_port = host_store(gate, Endpoint(host=host_name, port=port, dead_peer_seconds=PEER_TIMEOUT_SECONDS))
        return SimpleNamespace(store=store, port=door_port)  # torchft only advertises the port.

    def route_address(address: str) -> str:
        """Return an address that also works in the subprocess of torchft's "baby" process groups."""
        host, port = split_store_address(address)
        route_port = open_route(gate, Endpoint(host=host, port=port, dead_peer_seconds=PEER_TIMEOUT_SECONDS))
        return f"{ROUTE_HOST}:{route_port}/{address.partition('/')[2]}"

    torchft.process_group.TCPStore = create_store
    torchft_adapter.translate_store_addresses(route_address)


# -- torchft's manager ---------------------------------------------------------------------------


def _protect_manager(gate: Gate) -> None:
    server_class = torchft.manager.ManagerServer
    client_class = torchft.manager.ManagerClient

    def start_server(*, hostname: str, bind: str, **options: Any) -> object:
        with listen_as_door(int(bind.rpartition(":")[2])) as listener:
            door = Endpoint(host=hostname.strip("[]"), port=listener.getsockname()[1])
            # torchft appends its own port to the host name. After the slash, that port is not part of the address.
            server = server_class(hostname=f"{hostname}:{door.port}/", bind=f"{SERVER_HOST}:0", **options)
            server_port = int(server.address().rpartition(":")[2])
            _require_key_on_port(server_port, gate.tcp_key)
            gate.forward(listener, door, Endpoint(port=server_port))
        return server

    def connect_client(address: str, **options: Any) -> object:
        host, port = split_store_address(address.removeprefix("http://"))
        return client_class(f"http://{ROUTE_HOST}:{open_route(gate, Endpoint(host=host, port=port))}", **options)

    torchft.manager.ManagerServer = start_server
    torchft.manager.ManagerClient = connect_client


def _require_key_on_port(port: int, key: bytes) -> None:
    for _ in range(2):  # The second pass cuts off a client that connected before the listener had the key.
        for copy in inet_sockets():
            if copy.getsockname() == (SERVER_HOST, port):
                require_tcp_key(copy, key)


# -- gloo ----------------------------------------------------------------------------------------


def protect_gloo() -> None:
    create = dist.ProcessGroupGloo.__init__
    split = dist.ProcessGroup.split_group

    def init(group: dist.ProcessGroupGloo, store: dist.Store, *args: Any, **options: Any) -> None:
        create(group, store, *args, **options)
        _verify_peers(group, store)

    def split_group(parent: dist.ProcessGroup, *args: Any, **options: Any) -> dist.ProcessGroup | None:
        group = split(parent, *args, **options)
        if group is None:  # This rank is no member.
            return None
        for backend in map(group._get_backend, group._device_types):
            if isinstance(backend, dist.ProcessGroupGloo):
                _verify_peers(backend, group.get_group_store())
        return group

    dist.ProcessGroupGloo.__init__ = init  # type: ignore[method-assign,assignment]
    dist.ProcessGroup.split_group = split_group  # type: ignore[method-assign,assignment]


def _verify_peers(group: Any, store: dist.Store) -> None:
    """Raise unless the process at the other end of each connection can read ``store``."""
    token = store.compare_set("tft/token", "", secrets.token_hex())
    rank = group.rank()
    peers = range(group.size())

    def proof(interface: int, sender: int, receiver: int) -> list[int]:
        return list(hmac.digest(token, f"{interface} {sender} {receiver}".encode(), "sha256"))

    for interface in range(len(group.options._devices)):  # Collectives use the network interfaces in turn.
        sent = torch.tensor([proof(interface, rank, peer) for peer in peers], dtype=torch.uint8, device="cpu")
        received = torch.zeros_like(sent)
        group.alltoall_base(received, sent, [], []).wait()
        if received.tolist() != [proof(interface, peer, rank) for peer in peers]:
            raise dist.DistNetworkError("a process that does not belong to this run connected to gloo")


# -- A script's heals ----------------------------------------------------------------------------


def _protect_heals(run_key: bytes) -> None:
    def authenticate(client: socket.socket, port: int) -> bool:
        host = http_transport.socket.gethostname().strip("[]")  # This is the name that torchft advertises.
        with ignore_errors(OSError):
            return secret.accept(client, (host, port), HANDSHAKE_TIMEOUT_SECONDS, run_key)
        return False

    class Connection(http.client.HTTPConnection):
        def connect(self) -> None:
            self.sock = secret.connect((self.host, self.port), HANDSHAKE_TIMEOUT_SECONDS, run_key)
            self.sock.settimeout(self.timeout)

    class Handler(urllib.request.HTTPHandler):
        def http_open(self, request: urllib.request.Request) -> http.client.HTTPResponse:
            return self.do_open(Connection, request)

    opener = urllib.request.OpenerDirector()  # It has no handlers for proxies, redirects or other schemes.
    for handler in (Handler(), urllib.request.HTTPErrorProcessor(), urllib.request.HTTPDefaultErrorHandler()):
        opener.add_handler(handler)
    http_transport.urllib = SimpleNamespace(request=SimpleNamespace(urlopen=opener.open))
    torchft_adapter.filter_heal_clients(authenticate)
