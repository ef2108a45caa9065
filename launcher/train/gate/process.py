"""A rank's gate, which forwards the connections to its routes and doors.

A route admits only this user, and a server only the gate (`launcher.common.loopback`). Both checks stay on loopback, so
the network needs no special properties. The gate is a process and not a thread, because torch uses a store while it
holds the GIL. It exits with its rank, so the ports of a dead rank refuse connections.
"""

from __future__ import annotations

import functools
import hmac
import json
import os
import signal
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass

from launcher.common import loopback
from launcher.common.import_paths import module_argv
from launcher.common.logs import ignore_errors
from launcher.common.network import enable_keepalive
from launcher.common.parent import die_with_parent
from launcher.common.protocol import secret

SERVER_HOST = "127.0.0.1"
#: Routes have their own address, because a store connects to itself under its server's port number.
ROUTE_HOST = "127.0.0.2"
HANDSHAKE_TIMEOUT_SECONDS = 10.0
RETRY_INTERVAL_SECONDS = 0.05
BUFFER_BYTES = 1 << 16


@dataclass(frozen=True, kw_only=True)
class Endpoint:
    """One side of a forwarded connection: a door if it has a ``host``, and otherwise a port on loopback."""

    host: str = ""
    """The name under which the run reaches the door. The handshake covers it."""
    port: int = 0
    dead_peer_seconds: float = 0.0
    """How long the other node may be silent before the connection fails, or 0 to outlast any outage."""
    start_seconds: float = 0.0
    """How long a route waits for the door to open."""


@dataclass(frozen=True)
class Forwarding:
    """What the gate does with the clients of one listener."""

    source: Endpoint
    target: Endpoint
    run_key: bytes
    tcp_key: bytes
    """The key of the rank's servers. It is empty if all users of the node are trusted."""


# -- In the rank ---------------------------------------------------------------------------------


class Gate:
    """Starts the gate, and hands listeners to it. Create this in the main thread, with which the gate exits."""

    def __init__(self, run_key: bytes, *, trust_local_users: bool = False) -> None:
        self.run_key = run_key
        self.tcp_key = loopback.create_tcp_key(trust_local_users=trust_local_users)
        self._channel, gate_end = socket.socketpair(type=socket.SOCK_SEQPACKET)
        # The gate inherits the blocked signals. It must survive Slurm's, because the rank may still have to save.
        previous = signal.pthread_sigmask(signal.SIG_BLOCK, signal.valid_signals())
        with gate_end:
            self.process = subprocess.Popen([*module_argv(__name__), str(os.getpid())], stdin=gate_end.fileno())
        signal.pthread_sigmask(signal.SIG_SETMASK, previous)
        threading.Thread(target=self._exit_with_gate, name="gate", daemon=True).start()

    def _exit_with_gate(self) -> None:
        code = self.process.wait()
        _log_once(f"exited with code {code}, so this rank cannot reach the others")
        os._exit(1)

    def forward(self, listener: socket.socket, source: Endpoint, target: Endpoint) -> None:
        """Move ``listener`` to the gate. Its clients wait in the backlog until the gate has started."""
        message = json.dumps([asdict(source), asdict(target), self.run_key.hex(), self.tcp_key.hex()])
        with listener:
            socket.send_fds(self._channel, [message.encode()], [listener.fileno()])


def listen_as_route(port: int = 0) -> socket.socket:
    return socket.create_server((ROUTE_HOST, port), backlog=socket.SOMAXCONN)


def listen_as_door(port: int = 0) -> socket.socket:
    has_ipv6 = socket.has_dualstack_ipv6()
    family = socket.AF_INET6 if has_ipv6 else socket.AF_INET
    return socket.create_server(("", port), family=family, backlog=socket.SOMAXCONN, dualstack_ipv6=has_ipv6)


def nccl_defaults(run_key: bytes) -> dict[str, str]:
    return {
        "NCCL_RAS_ENABLE": "0",  # NCCL's diagnostic service has no authentication.
        "NCCL_SOCKET_MAGIC": "0x" + hmac.digest(run_key, b"NCCL", "sha256")[:8].hex(),
    }


# -- In the gate ---------------------------------------------------------------------------------


def main() -> None:
    die_with_parent(parent=int(sys.argv[1]))
    channel = socket.socket(fileno=os.dup(sys.stdin.fileno()))
    while True:
        message, descriptors, _, _ = socket.recv_fds(channel, BUFFER_BYTES, 1)
        if not message:
            return
        source, target, run_key, tcp_key = json.loads(message)
        forwarding = Forwarding(Endpoint(**source), Endpoint(**target), bytes.fromhex(run_key), bytes.fromhex(tcp_key))
        start_thread(serve, socket.socket(fileno=descriptors[0]), forwarding)


def start_thread(function: Callable[..., None], *arguments: object) -> threading.Thread:
    thread = threading.Thread(target=function, args=arguments, daemon=True)
    thread.start()
    return thread


def serve(listener: socket.socket, forwarding: Forwarding) -> None:
    while True:
        try:
            start_thread(_serve_client, listener.accept()[0], forwarding)
        except (OSError, RuntimeError) as error:  # There are too many files or threads for the moment.
            _log_once(f"could not accept a connection: {error}")
            time.sleep(RETRY_INTERVAL_SECONDS)


def _serve_client(client: socket.socket, forwarding: Forwarding) -> None:
    with client, ignore_errors(OSError):
        if not _authenticate(client, forwarding):
            return
        with _connect(forwarding) as server:
            _configure(client, forwarding.source)
            _configure(server, forwarding.target)
            replies = start_thread(_copy, server, client)
            _copy(client, server)
            replies.join()


def _authenticate(client: socket.socket, forwarding: Forwarding) -> bool:
    door = forwarding.source
    if door.host:
        return secret.accept(client, (door.host.lower(), door.port), HANDSHAKE_TIMEOUT_SECONDS, forwarding.run_key)
    return not forwarding.tcp_key or loopback.is_own_client(client)


def _connect(forwarding: Forwarding) -> socket.socket:
    """Connect to the target, and log any failure, because the client sees only a closed connection."""
    target = forwarding.target
    deadline = time.monotonic() + target.start_seconds
    while True:
        try:
            if target.host:
                return secret.connect((target.host.lower(), target.port), HANDSHAKE_TIMEOUT_SECONDS, forwarding.run_key)
            return loopback.connect((SERVER_HOST, target.port), HANDSHAKE_TIMEOUT_SECONDS, forwarding.tcp_key)
        except OSError as error:
            if time.monotonic() >= deadline:
                _log_once(f"could not connect to {target.host or SERVER_HOST}:{target.port}: {error}")
                raise
        time.sleep(RETRY_INTERVAL_SECONDS)


def _configure(connection: socket.socket, endpoint: Endpoint) -> None:
    connection.settimeout(None)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    if endpoint.dead_peer_seconds:
        enable_keepalive(connection, endpoint.dead_peer_seconds)


def _copy(source: socket.socket, target: socket.socket) -> None:
    with ignore_errors(OSError):
        while data := source.recv(BUFFER_BYTES):
            target.sendall(data)
    with ignore_errors(OSError):
        target.shutdown(socket.SHUT_RDWR)


@functools.cache
def _log_once(message: str) -> None:
    with ignore_errors(OSError):  # The disk may be full.
        os.write(2, f"the rank's gate {message}\n".encode())


if __name__ == "__main__":
    main()
