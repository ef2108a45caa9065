"""The relay between a manager and a lighthouse that comes and goes."""

from __future__ import annotations

import asyncio
import contextlib
import os
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from types import SimpleNamespace
from typing import Any

import psutil
import pytest

from launcher.common import network, secret
from launcher.common.system import wait_until
from launcher.lighthouse import relay
from launcher.lighthouse.client import query_name, status_problem
from launcher.lighthouse.relay import AccessControl, Relay, listen_address
from launcher.lighthouse.server import require_tcp_signature


class Echo:
    """A server that answers what it is told, with its name in front."""

    def __init__(self, name: bytes) -> None:
        self._socket = socket.create_server(("127.0.0.1", 0))
        self.place: tuple[str, int] = self._socket.getsockname()
        self._name = name
        self._open: list[socket.socket] = []
        threading.Thread(target=self._serve, daemon=True).start()

    def _serve(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                one, _ = self._socket.accept()
                self._open.append(one)
                threading.Thread(target=self._answer, args=(one,), daemon=True).start()

    def _answer(self, one: socket.socket) -> None:
        with one, contextlib.suppress(OSError):
            while data := one.recv(1 << 16):
                one.sendall(self._name + data)

    def end(self) -> None:
        for one in (self._socket, *self._open):
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
                one.close()


@pytest.fixture
def servers() -> Iterator[list[Echo]]:
    found = [Echo(b"a:"), Echo(b"b:")]
    yield found
    for server in found:
        server.end()


def ask(relay: Relay, text: bytes) -> bytes:
    with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
        client.sendall(text)
        return client.recv(1 << 16)


def test_a_client_is_held_until_there_is_a_server(servers: list[Echo]) -> None:
    place: list[tuple[str, int]] = []
    relay = Relay(lambda: socket.create_connection(place[0]) if place else None)
    started = time.monotonic()
    threading.Timer(0.3, lambda: place.append(servers[0].place)).start()
    assert ask(relay, b"early") == b"a:early"
    assert time.monotonic() - started > 0.25


def test_a_server_that_ends_ends_its_clients_which_find_the_next(servers: list[Echo]) -> None:
    place = [servers[0].place]
    relay = Relay(lambda: socket.create_connection(place[0]))
    with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
        client.sendall(b"1")
        assert client.recv(100) == b"a:1"

        place[0] = servers[1].place
        servers[0].end()
        assert client.recv(100) == b""

    assert ask(relay, b"2") == b"b:2"


def test_a_client_that_gave_up_waiting_is_not_heard() -> None:
    """A lighthouse would take its old request for a new one."""
    places: list[tuple[str, int]] = []
    with socket.create_server(("127.0.0.1", 0)) as server:
        server.settimeout(0.5)
        relay = Relay(lambda: socket.create_connection(places[0]) if places else None)

        def looks_for_a_server() -> bool:
            return bool(asyncio.all_tasks(relay._loop))

        with socket.create_connection(("127.0.0.1", relay.port), timeout=5) as client:
            client.sendall(b"an old request")
            assert wait_until(looks_for_a_server, 10.0)
        assert wait_until(lambda: not looks_for_a_server(), 10.0)

        places.append(server.getsockname())
        with pytest.raises(TimeoutError):
            server.accept()


@pytest.mark.parametrize(
    ("found", "ours", "chosen"),
    [
        (["93.184.1.1", "10.0.0.5"], {"93.184.1.1", "10.0.0.5"}, "10.0.0.5"),
        (["10.0.0.9"], set(), ""),  # another machine's, or a name that only the nodes resolve so
        (["127.0.1.1"], {"127.0.1.1"}, ""),  # as Debian writes it into /etc/hosts
        ([], set(), ""),
    ],
)
def test_a_private_address_of_this_machine_is_listened_at_or_every_one(
    monkeypatch: pytest.MonkeyPatch, found: list[str], ours: set[str], chosen: str
) -> None:
    class Probe(socket.socket):
        def bind(self, where: Any) -> None:
            if where[0] not in ours:
                raise OSError("not ours")

    answer = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 0)) for each in found]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *args, **more: answer)
    monkeypatch.setattr(socket, "socket", Probe)
    assert listen_address("login-0") == chosen


# -- who may connect ---------------------------------------------------------------------------

SECRET = b"s" * 64


@pytest.fixture
def guarded(servers: list[Echo]) -> Relay:
    """The relay of a lighthouse that serves a run."""
    door = AccessControl(SECRET, ("127.0.0.1", 0))
    relay = Relay(lambda: socket.create_connection(servers[0].place), access=door, name="me")
    door.endpoint = ("127.0.0.1", relay.port)
    return relay


def knowing(relay: Relay, text: bytes, known: bytes = SECRET, host: str = "127.0.0.1") -> bytes:
    """What the server behind a door answers to a client that proves that it knows a secret."""
    with secret.connect((host, relay.port), 5, known) as client:
        client.sendall(text)
        return client.recv(1 << 16)


@pytest.mark.parametrize("words", [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", b"POST /replica/a/kill HTTP/1.1\r\n\r\n"])
def test_a_client_that_does_not_know_the_secret_is_refused(guarded: Relay, words: bytes) -> None:
    assert knowing(guarded, words) == b"a:" + words
    with contextlib.suppress(ConnectionResetError):
        assert ask(guarded, words) == b""
    assert guarded.set_access(allow_anonymous=False) == ("127.0.0.1",), "the log names it"

    with pytest.raises(ConnectionError):
        knowing(guarded, words, b"x" * 64)
    with pytest.raises(ConnectionError):  # a program at another address passes on what both sides say
        knowing(guarded, words, host="localhost")


def test_nothing_of_one_connection_is_a_proof_in_another_one(guarded: Relay) -> None:
    """A stranger repeats what he has heard."""
    hello = secret.HANDSHAKE_PREFIX + b"n" * secret.NONCE_BYTES
    _, old_proof = secret.server_handshake(SECRET, ("127.0.0.1", guarded.port), hello)
    with socket.create_connection(("127.0.0.1", guarded.port), timeout=5) as client:
        client.sendall(hello)
        assert len(client.recv(100)) == 2 * secret.NONCE_BYTES
        client.sendall(old_proof + b"hello")
        with contextlib.suppress(ConnectionResetError):
            assert client.recv(100) == b""


def test_anybody_may_ask_a_lighthouse_for_its_name_and_whether_it_is_there(servers: list[Echo]) -> None:
    """Commands of version 1.4 do, too."""
    places: list[tuple[str, int]] = []
    door = AccessControl(SECRET, ("", 0))
    relay = Relay(lambda: socket.create_connection(places[0]) if places else None, access=door, name="me")
    url = f"http://127.0.0.1:{relay.port}"
    assert query_name(url) == "me"
    assert status_problem(url), "its server is not up"
    places.append(servers[0].place)
    assert status_problem(url) == ""
    assert b"a:" not in ask(relay, b"GET /status HTTP/1.1\r\n\r\nPOST /replica/a/kill HTTP/1.1\r\n\r\n")


def test_who_came_through_an_open_door_is_sent_away_when_it_closes(guarded: Relay) -> None:
    """torchft's own clients may use a lighthouse until it serves a run that knows the secret."""
    guarded.set_access(allow_anonymous=True)
    with socket.create_connection(("127.0.0.1", guarded.port), timeout=5) as stranger:
        stranger.sendall(b"GET / HTTP/1.1\r\n")
        assert stranger.recv(100).startswith(b"a:GET /")
        assert knowing(guarded, b"1") == b"a:1", "those who know the secret do not care"

        guarded.set_access(allow_anonymous=False)
        with contextlib.suppress(ConnectionResetError):
            assert stranger.recv(100) == b""
    assert knowing(guarded, b"2") == b"a:2"


def test_a_program_that_has_taken_the_port_of_a_lighthouse_hears_nothing(servers: list[Echo]) -> None:
    with pytest.raises(TimeoutError):  # it may answer anything but a proof
        secret.connect(servers[0].place, 0.5, SECRET)


#: Says something to a port as another user, and prints the answer.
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
    if os.getuid() != 0:
        pytest.skip("needs root to act as a second user")
    command = [sys.executable, "-c", AS_NOBODY, str(port), str(seconds)]
    return subprocess.run(command, capture_output=True, text=True, check=True, timeout=60).stdout.strip()


def test_a_relay_on_a_node_serves_its_own_user(servers: list[Echo]) -> None:
    relay = Relay(lambda: socket.create_connection(servers[0].place))
    assert ask(relay, b"hello") == b"a:hello"
    assert as_nobody(relay.port, 30) in ("b''", "ConnectionResetError")


def test_a_kernel_that_does_not_tell_of_connections_stops_no_run(
    servers: list[Echo], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(network, "_socket_state_and_uid", lambda one, other: None)
    assert ask(Relay(lambda: socket.create_connection(servers[0].place)), b"hello") == b"a:hello"


def test_a_server_with_a_key_hears_who_has_it(servers: list[Echo]) -> None:
    if not (key := network.new_tcp_md5_key()):
        pytest.skip("this kernel cannot do that")
    host, port = servers[0].place
    require_tcp_signature(port, key)
    assert as_nobody(port, 0.5) == "TimeoutError"
    with socket.socket() as client:
        client.setsockopt(socket.IPPROTO_TCP, network.TCP_MD5SIG, key)
        client.connect((host, port))
        client.sendall(b"hello")
        assert client.recv(100) == b"a:hello"


@pytest.mark.parametrize(
    ("listens", "has", "warned"),
    [
        ("", ["127.0.0.1", "10.0.0.5", "93.184.1.1"], "93.184.1.1"),
        ("10.0.0.5", ["10.0.0.5", "93.184.1.1"], ""),
        ("", ["127.0.0.1", "10.0.0.5"], ""),
    ],
)
def test_a_lighthouse_that_would_listen_in_the_internet_is_found(
    monkeypatch: pytest.MonkeyPatch, listens: str, has: list[str], warned: str
) -> None:
    interfaces = {each: [SimpleNamespace(family=socket.AF_INET, address=each)] for each in has}
    interfaces["eth9"] = [SimpleNamespace(family=socket.AF_INET6, address="2606:4700::1")]  # it listens at IPv4 only
    monkeypatch.setattr(psutil, "net_if_addrs", lambda: interfaces)
    monkeypatch.setattr(relay, "listen_address", lambda host: listens)
    assert relay.public_address("login-0") == warned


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
def test_client_that_stalls_in_the_handshake_is_disconnected(
    guarded: Relay, monkeypatch: pytest.MonkeyPatch, sent: bytes
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT_SECONDS", 0.2)
    with socket.create_connection(("127.0.0.1", guarded.port), timeout=10) as client:
        client.sendall(sent)
        assert is_disconnected(client)


def test_authorized_client_may_stay_idle_beyond_the_handshake_timeout(
    guarded: Relay, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(relay, "HANDSHAKE_TIMEOUT_SECONDS", 1.0)
    with secret.connect(("127.0.0.1", guarded.port), 10, SECRET) as client:
        with socket.create_connection(("127.0.0.1", guarded.port), timeout=10) as later_client:
            assert is_disconnected(later_client)
        client.sendall(b"late")
        assert client.recv(100) == b"a:late"


def test_client_that_exceeds_the_buffer_while_the_server_is_down_is_disconnected() -> None:
    with socket.create_connection(("127.0.0.1", Relay(lambda: None).port), timeout=10) as client:
        with contextlib.suppress(ConnectionError):
            client.sendall(bytes(2 * relay.MAX_BUFFER_BYTES))
        assert is_disconnected(client)


def test_slow_server_throttles_the_client_and_loses_no_data(monkeypatch: pytest.MonkeyPatch) -> None:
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
