"""Tests of the relay between torchft's managers and a lighthouse that may restart."""

from __future__ import annotations

import asyncio
import contextlib
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any
from unittest import mock

import psutil
import pytest

from launcher.common import loopback
from launcher.common.protocol import secret
from launcher.common.system import wait_until
from launcher.lighthouse import relay
from launcher.lighthouse.client import query_name, status_problem
from launcher.lighthouse.relay import AccessControl, Relay, listen_address
from launcher.lighthouse.server import require_tcp_signature
from tests.support.privileges import (
    OTHER_USERS,
    require,
)


class EchoServer:
    """A server that echoes each message, prefixed with its name."""

    def __init__(self, name: bytes) -> None:
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.address: tuple[str, int] = self._socket.getsockname()
        self._name = name
        self._open: list[socket.socket] = []
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                connection, _ = self._socket.accept()
                self._open.append(connection)
                threading.Thread(target=self._answer, args=(connection,), daemon=True).start()

    def _answer(self, connection: socket.socket) -> None:
        with connection, contextlib.suppress(OSError):
            while data := connection.recv(1 << 16):
                connection.sendall(self._name + data)

    def close(self) -> None:
        for connection in (self._socket, *self._open):
            with contextlib.suppress(OSError):
                connection.shutdown(socket.SHUT_RDWR)
                connection.close()


@pytest.fixture
def servers() -> Iterator[list[EchoServer]]:
    echo_servers = [EchoServer(b"a:"), EchoServer(b"b:")]
    yield echo_servers
    for server in echo_servers:
        server.close()


def send(relay: Relay, text: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
        client.sendall(text)
        return client.recv(1 << 16)


def test_relay_holds_client_until_server_is_available(servers: list[EchoServer]) -> None:
    addresses: list[tuple[str, int]] = []
    relay = Relay(lambda: socket.create_connection(addresses[0]) if addresses else None)
    started = time.monotonic()
    threading.Timer(0.3, lambda: addresses.append(servers[0].address)).start()
    assert send(relay, b"early") == b"a:early"
    assert time.monotonic() - started > 0.25


def test_relay_disconnects_clients_when_server_exits_and_uses_next_server(servers: list[EchoServer]) -> None:
    addresses = [servers[0].address]
    relay = Relay(lambda: socket.create_connection(addresses[0]))
    with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
        client.sendall(b"1")
        assert client.recv(100) == b"a:1"

        addresses[0] = servers[1].address
        servers[0].close()
        assert client.recv(100) == b""

    assert send(relay, b"2") == b"b:2"


def test_relay_drops_buffered_request_if_client_disconnects_before_server_is_available() -> None:
    """The lighthouse would treat the stale request as a new one."""
    addresses: list[tuple[str, int]] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(0.5)
        relay = Relay(lambda: socket.create_connection(addresses[0]) if addresses else None)

        def is_waiting_for_server() -> bool:
            return bool(asyncio.all_tasks(relay._loop))

        with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
            client.sendall(b"an old request")
            assert wait_until(is_waiting_for_server, 10.0)
        assert wait_until(lambda: not is_waiting_for_server(), 10.0)

        addresses.append(server.getsockname())
        with pytest.raises(TimeoutError):
            server.accept()


@pytest.mark.parametrize(
    ("resolved", "local_addresses", "expected"),
    [
        (["93.184.1.1", "10.0.0.5"], {"93.184.1.1", "10.0.0.5"}, "10.0.0.5"),
        (["10.0.0.9"], set(), ""),  # The address of another machine, or one that only the nodes resolve.
        (["127.0.1.1"], {"127.0.1.1"}, ""),  # as Debian writes it into /etc/hosts
        ([], set(), ""),
    ],
)
def test_lighthouse_listen_address_prefers_private_ip_and_is_never_loopback_or_remote(
    monkeypatch: pytest.MonkeyPatch, resolved: list[str], local_addresses: set[str], expected: str
) -> None:
    class Probe(socket.socket):
        def bind(self, address: Any) -> None:
            if address[0] not in local_addresses:
                raise OSError("not ours")

    address_info = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in resolved]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **kwargs: address_info)
    monkeypatch.setattr(socket, "socket", Probe)
    assert listen_address("login-0") == expected


# -- Access control ----------------------------------------------------------------------------

SECRET = b"s" * 64


@pytest.fixture
def protected_relay(servers: list[EchoServer]) -> Relay:
    """A relay that requires the secret."""
    access = AccessControl(SECRET, ("127.0.0.1", 0))
    relay = Relay(lambda: socket.create_connection(servers[0].address), access=access, name="me")
    access.endpoint = ("127.0.0.1", relay.port)
    return relay


def send_authenticated(relay: Relay, text: bytes, client_secret: bytes = SECRET, host: str = "127.0.0.1") -> bytes:
    """Authenticate with a secret, send ``text``, and return the server's response."""
    with secret.connect((host, relay.port), 5, client_secret) as client:
        client.sendall(text)
        return client.recv(1 << 16)


@pytest.mark.parametrize("payload", [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"POST /replica/a/kill HTTP/1.1\r\n\r\n"])
def test_relay_rejects_client_that_skips_the_handshake(protected_relay: Relay, payload: bytes) -> None:
    assert send_authenticated(protected_relay, payload) == b"a:" + payload
    with contextlib.suppress(ConnectionResetError):
        assert send(protected_relay, payload) == b""
    assert protected_relay._access.rejected_addresses == {"127.0.0.1"}, "the address is reported for the log"


@pytest.mark.parametrize(
    ("client_secret", "side", "host", "is_accepted"),
    [
        pytest.param(SECRET, b"client", "127.0.0.1", True, id="valid"),
        pytest.param(b"x" * 64, b"client", "127.0.0.1", False, id="wrong secret"),
        pytest.param(SECRET, b"client", "proxy", False, id="proof for another address"),
        pytest.param(SECRET, b"server", "127.0.0.1", False, id="server's own proof"),
    ],
)
def test_relay_forwards_request_only_after_valid_client_proof(
    protected_relay: Relay, client_secret: bytes, side: bytes, host: str, is_accepted: bool
) -> None:
    """The test performs the handshake itself, because `secret.connect` sends no proof to a server that it rejects."""
    nonce, response = b"n" * secret.NONCE_BYTES, b""
    with socket.create_connection(("127.0.0.1", protected_relay.port), timeout=5) as client:
        client.sendall(secret.HANDSHAKE_PREFIX + nonce)
        reply = client.recv(100)
        assert len(reply) == 2 * secret.NONCE_BYTES
        proof = secret._proof(client_secret, side, (host, protected_relay.port), nonce + reply[: secret.NONCE_BYTES])
        client.sendall(proof + b"hello")
        with contextlib.suppress(ConnectionResetError):
            response = client.recv(100)

    assert response == (b"a:hello" if is_accepted else b"")
    assert protected_relay._access.rejected_addresses == (set() if is_accepted else {"127.0.0.1"})


def test_lighthouse_client_rejects_server_proof_for_another_secret_or_address(protected_relay: Relay) -> None:
    with pytest.raises(ConnectionError, match="failed to authenticate"):
        send_authenticated(protected_relay, b"hello", b"x" * 64)
    with pytest.raises(ConnectionError, match="failed to authenticate"):
        send_authenticated(protected_relay, b"hello", host="localhost")  # Like a proxy that forwards the handshake.


def test_relay_rejects_replayed_handshake(protected_relay: Relay) -> None:
    """A client replays the proof from an earlier connection."""
    hello = secret.HANDSHAKE_PREFIX + b"n" * secret.NONCE_BYTES
    _, old_proof = secret.server_handshake(SECRET, ("127.0.0.1", protected_relay.port), hello)
    with socket.create_connection(("127.0.0.1", protected_relay.port), timeout=5) as client:
        client.sendall(hello)
        assert len(client.recv(100)) == 2 * secret.NONCE_BYTES
        client.sendall(old_proof + b"hello")
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(100) == b""


def test_relay_serves_name_and_status_without_authentication(servers: list[EchoServer]) -> None:
    addresses: list[tuple[str, int]] = []
    access = AccessControl(SECRET, ("", 0))
    relay = Relay(lambda: socket.create_connection(addresses[0]) if addresses else None, access=access, name="me")
    url = f"http://127.0.0.1:{relay.port}"
    assert query_name(url) == "me"
    assert status_problem(url), "the server behind the relay is down"
    addresses.append(servers[0].address)
    assert status_problem(url) is None
    assert b"a:" not in send(relay, b"GET /status HTTP/1.1\r\n\r\nPOST /replica/a/kill HTTP/1.1\r\n\r\n")


def test_lighthouse_client_times_out_if_server_does_not_complete_handshake(servers: list[EchoServer]) -> None:
    with pytest.raises(TimeoutError):  # The response is too short to contain a proof.
        secret.connect(servers[0].address, 0.5, SECRET)


#: Sends a message to a port as another user, and prints the response.
AS_NOBODY = """
import os, socket, sys
os.setuid(65534)
with socket.socket() as client:
    client.settimeout(float(sys.argv[2]))
    try:
        client.connect(("127.0.0.1", int(sys.argv[1])))
        client.sendall(b"hello")
        print(client.recv(100))
    except OSError as error:
        print(type(error).__name__)
"""


def as_nobody(port: int, seconds: float) -> str:
    require(OTHER_USERS)
    command = [sys.executable, "-c", AS_NOBODY, str(port), str(seconds)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def test_relay_without_secret_rejects_connections_from_other_local_users(servers: list[EchoServer]) -> None:
    relay = Relay(lambda: socket.create_connection(servers[0].address))
    assert send(relay, b"hello") == b"a:hello"
    assert as_nobody(relay.port, 30) in ("b''", "ConnectionResetError")


def test_relay_admits_other_local_users_if_they_are_trusted(servers: list[EchoServer]) -> None:
    relay = Relay(lambda: socket.create_connection(servers[0].address), trust_local_users=True)
    assert as_nobody(relay.port, 30) == "b'a:hello'"


def test_relay_rejects_client_whose_socket_owner_cannot_be_determined(
    servers: list[EchoServer], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(loopback, "_query_socket", mock.Mock(side_effect=OSError))
    with contextlib.suppress(ConnectionResetError):
        assert send(Relay(lambda: socket.create_connection(servers[0].address)), b"hello") == b""


def test_server_with_tcp_md5_key_accepts_only_signed_connections(servers: list[EchoServer]) -> None:
    key = loopback.create_tcp_key(trust_local_users=False)
    host, port = servers[0].address
    require_tcp_signature(port, key)
    assert as_nobody(port, 0.5) == "TimeoutError"
    with pytest.raises(TimeoutError):
        socket.create_connection((host, port), 0.5, source_address=("127.0.0.3", 0))
    with loopback.connect((host, port), 30, key) as client:
        client.sendall(b"hello")
        assert client.recv(100) == b"a:hello"


@pytest.mark.parametrize(
    ("listen_address", "local_addresses", "expected"),
    [
        ("", ["127.0.0.1", "10.0.0.5", "93.184.1.1"], "93.184.1.1"),
        ("10.0.0.5", ["10.0.0.5", "93.184.1.1"], ""),
        ("", ["127.0.0.1", "10.0.0.5"], ""),
    ],
)
def test_public_address_is_reported_only_if_lighthouse_listens_on_it(
    monkeypatch: pytest.MonkeyPatch, listen_address: str, local_addresses: list[str], expected: str
) -> None:
    interfaces = {address: [SimpleNamespace(family=socket.AF_INET, address=address)] for address in local_addresses}
    interfaces["eth9"] = [SimpleNamespace(family=socket.AF_INET6, address="2606:4700::1")]  # The relay uses only IPv4.
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: interfaces)
    monkeypatch.setattr(relay, "listen_address", lambda host: listen_address)
    assert relay.public_address("login-0") == expected


# -- Timeouts and limits -----------------------------------------------------------------------


def is_disconnected(client: socket.socket) -> bool:
    """Read until the relay closes the connection, and return False if the socket's timeout expires first."""
    try:
        while client.recv(1 << 16):
            pass
    except TimeoutError:
        return False
    except ConnectionResetError:
        pass
    return True


@pytest.mark.parametrize(
    "sent",
    [b"", secret.HANDSHAKE_PREFIX[:3], secret.HANDSHAKE_PREFIX + b"n" * secret.NONCE_BYTES],
    ids=["nothing", "part of the hello", "no proof"],
)
def test_relay_disconnects_client_that_stalls_in_handshake(
    protected_relay: Relay, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT_SECONDS", 0.2)
    with socket.create_connection(("127.0.0.1", protected_relay.port), timeout=10) as client:
        client.sendall(sent)
        assert is_disconnected(client)


def test_relay_keeps_idle_authenticated_client_beyond_handshake_timeout(
    protected_relay: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT_SECONDS", 1.0)
    with secret.connect(("127.0.0.1", protected_relay.port), 10, SECRET) as client:
        with socket.create_connection(("127.0.0.1", protected_relay.port), timeout=10) as later_client:
            assert is_disconnected(later_client)
        client.sendall(b"late")
        assert client.recv(100) == b"a:late"


def test_relay_disconnects_client_that_overflows_buffer_while_server_is_down() -> None:
    with socket.create_connection(("127.0.0.1", Relay(lambda: None).port), timeout=10) as client:
        with contextlib.suppress(ConnectionError):
            client.sendall(bytes(2 * relay.MAX_BUFFER_BYTES))
        assert is_disconnected(client)


def test_relay_throttles_client_of_slow_server_without_losing_data(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(relay, "DEAD_PEER_TIMEOUT_SECONDS", 60.0)
    limit = 256 * 2**20
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        port = Relay(lambda: socket.create_connection(listener.getsockname())).port
        with socket.create_connection(("127.0.0.1", port), timeout=0.5) as client:
            sent = client.send(b"x")
            with listener.accept()[0] as server:
                server.settimeout(10)
                received = len(server.recv(1))
                with contextlib.suppress(TimeoutError):
                    while sent < limit:
                        sent += client.send(bytes(2**20))
                assert sent < limit

                while received < sent and (data := server.recv(2**20)):
                    received += len(data)
                assert received == sent
