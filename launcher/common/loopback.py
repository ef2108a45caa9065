"""Keep the other users of this machine away from its loopback ports.

A listener of the kit checks who owns each client's socket. A listener of torch or torchft cannot do that, so it
requires a TCP MD5 key, without which the kernel drops a client's segments. ``trust_local_users`` skips both checks.
"""

from __future__ import annotations

import contextlib
import os
import secrets
import select
import socket
import struct

from launcher.common.errors import UsageError

#: ``TCP_MD5SIG_EXT`` and its flag for an address prefix, from ``linux/tcp.h`` (Linux 4.13).
TCP_MD5SIG_EXT = 32
TCP_MD5SIG_FLAG_PREFIX = 1
TCP_ESTABLISHED = 1
#: How long the self-test waits for a client without the key to get through, which would take microseconds.
SELF_TEST_SECONDS = 0.02
CONNECT_TIMEOUT_SECONDS = 10.0


def create_tcp_key(*, trust_local_users: bool) -> bytes:
    """Return a key that this kernel enforces, or b"" if none is wanted. Raises UsageError otherwise."""
    if trust_local_users:
        return b""
    if problem := kernel_problem():
        raise UsageError(problem)
    return secrets.token_bytes(32)


def require_tcp_key(sock: socket.socket, key: bytes) -> None:
    """Make an IPv4 socket sign its segments and drop unsigned ones, unless ``key`` is empty."""
    if key:
        sock.setsockopt(socket.IPPROTO_TCP, TCP_MD5SIG_EXT, tcp_key_option(key))


def tcp_key_option(key: bytes) -> bytes:
    """Return the value of `TCP_MD5SIG_EXT` for all addresses, because a local client may choose any in 127.0.0.0/8."""
    return struct.pack("=H126xBBHi80s", socket.AF_INET, TCP_MD5SIG_FLAG_PREFIX, 0, len(key), 0, key)


def connect(address: tuple[str, int], seconds: float, key: bytes) -> socket.socket:
    """Connect to a listener that requires ``key``. If it has exited, this times out instead of being refused."""
    with contextlib.ExitStack() as cleanup:
        connection = cleanup.enter_context(socket.socket())
        connection.settimeout(seconds)
        require_tcp_key(connection, key)
        connection.connect(address)
        cleanup.pop_all()
    return connection


def is_own_client(connection: socket.socket) -> bool:
    """Return True only if the kernel confirms that this user or root is the client of an IPv4 loopback connection."""
    with contextlib.suppress(OSError):
        state, user = _query_socket(connection.getpeername(), connection.getsockname())
        return state == TCP_ESTABLISHED and user in (0, os.getuid())
    return False


def _query_socket(local: tuple[str, int], remote: tuple[str, int]) -> tuple[int, int]:
    """Return the TCP state and owner of the ``local`` end of an IPv4 connection.

    This uses netlink (``linux/inet_diag.h``), because reading ``/proc/net/tcp`` would take 10 ms.
    """
    hosts = [socket.inet_aton(host) for host, _ in (local, remote)]
    socket_id = struct.pack("!HH16s16s", local[1], remote[1], *hosts) + struct.pack("=III", 0, 0xFFFFFFFF, 0xFFFFFFFF)
    request = struct.pack("=IHHIIBBHI", 72, 20, 1, 0, 0, socket.AF_INET, socket.IPPROTO_TCP, 0, 0xFFFFFFFF) + socket_id
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 4) as kernel:
        kernel.send(request)
        kind, state, user = struct.unpack_from("=4xH11xB62xI", kernel.recv(4096).ljust(84, b"\0"))
    if kind != 20:  # Any other message type is an error.
        raise OSError("the kernel has no record of the socket")
    return state, user


def kernel_problem() -> str | None:
    """Test both checks, because a kernel such as gVisor's accepts a key and then ignores it."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        if not _identifies_clients(listener):
            missing = "socket diagnostics (tcp_diag)"
        elif not _enforces_key(listener):
            missing = "TCP_MD5SIG"
        else:
            return None
    return (
        f"{os.uname().nodename} cannot keep its other users out of a run, because its kernel lacks {missing}. If you "
        "trust everyone who can start a process on it, export TFT_TRUST_LOCAL_USERS=on"
    )


def _identifies_clients(listener: socket.socket) -> bool:
    with socket.create_connection(listener.getsockname(), CONNECT_TIMEOUT_SECONDS), listener.accept()[0] as accepted:
        return is_own_client(accepted)


def _enforces_key(listener: socket.socket) -> bool:
    try:
        require_tcp_key(listener, b"self-test")
    except OSError:  # A kernel in FIPS mode has no MD5.
        return False
    with socket.socket() as unsigned:
        unsigned.setblocking(False)
        unsigned.connect_ex(listener.getsockname())
        arrivals = select.poll()
        arrivals.register(listener, select.POLLIN)
        return not arrivals.poll(1000 * SELF_TEST_SECONDS)
