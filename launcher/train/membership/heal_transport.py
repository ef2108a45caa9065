"""Transfer the training state from one replica group to another group that is healing.

The state is split into chunks, and each rank streams its shard of the state::

    tensors ──► buffer ──► TCP ──► buffer ──► tensors

Only tensors on a GPU need the buffers. Several connections carry chunks in parallel. Both sides compute each chunk's
checksum from their own tensors during the transfer, and each connection ends with a digest of the sender's checksums.

The receiver requests the description of the state from the sender's default address, and the tensors from its fastest
address (`launcher.train.membership.heal_paths`). If that transfer fails, it is repeated from the default address.

A group that has no state worth keeping receives directly into its existing tensors. Any other group receives into new
tensors, and keeps its state until the new one has been verified.

The transports of torchft 2026.10.26 are unsuitable. One first copies the entire state to host memory, and a slow
receiver can crash the sender. The other blocks the sender until the transfer completes. This transport sends directly
from the live tensors. That is safe because the other groups wait during a heal, so the state does not change. When
they stop waiting, `HealTransport.disallow_checkpoint` aborts any transfer that is still running.
"""

from __future__ import annotations

import hmac
import io
import socket
import socketserver
import sys
import threading
import time
import uuid
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from datetime import timedelta
from pathlib import Path
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map_only
from torchft.checkpointing.transport import CheckpointTransport
from torchft.utils import get_stream_context

from launcher.common.events import fingerprint
from launcher.common.network import enable_keepalive, has_ipv6
from launcher.common.protocol import secret
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.common.protocol.rank_settings import RankSettings
from launcher.common.protocol.torchft_adapter import create_read_write_lock
from launcher.train.exchange.peer_watch import PEER_TIMEOUT_SECONDS
from launcher.train.membership import heal_paths

#: Number of connections per rank. Each has a thread on both sides.
NUM_STREAMS = 8
#: Size of the chunks in which the state is copied and sent.
CHUNK_BYTES = 4 << 20
#: Slowest transfer rate that `transfer_timeout` allows for. A heal that reports progress may be slower.
MIN_BYTES_PER_SECOND = 20e6
#: Time allowed for any transfer, in addition to the time that depends on its size.
BASE_TIMEOUT_SECONDS = 60.0
#: How long a request waits for the sender to join the quorum and offer its state. After that, the sender is assumed to
#: have continued without the receiver.
OFFER_TIMEOUT_SECONDS = 10.0
#: A sender counts as lost if it sends nothing for this long.
IDLE_TIMEOUT_SECONDS = 60
#: Limit on consecutive failed transfers. The rank then exits and its group restarts, because every try makes all other
#: groups wait.
MAX_CONSECUTIVE_FAILURES = 3
#: Prefix of this transport's addresses. Increment the number whenever the wire format changes, including `NUM_STREAMS`
#: and `CHUNK_BYTES`, so that a group with new code cannot misread data from groups with old code.
SCHEME = "tft5://"
ABORTED = "the sending replica group aborted the state transfer"
#: Takes the place of the stream index in a request for filler, with which the receiver measures an address.
PROBE_STREAM = "probe"


def transfer_timeout(state: Iterable[torch.Tensor]) -> timedelta:
    """Return `BASE_TIMEOUT_SECONDS` plus the time needed to transfer ``state`` at `MIN_BYTES_PER_SECOND`."""
    size = sum(tensor.numel() * tensor.element_size() for tensor in state)
    return timedelta(seconds=BASE_TIMEOUT_SECONDS + size / MIN_BYTES_PER_SECOND)


# -- State as bytes ---------------------------------------------------------------------------


def tensor_leaves(state: Any) -> list[torch.Tensor]:
    """Return the tensors in a nested structure, detached, and skip all other values."""
    return [leaf.detach() for leaf in tree_leaves(state) if isinstance(leaf, torch.Tensor)]


def as_bytes(tensors: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Return each tensor as flat bytes. The result is a view if the tensor is contiguous."""
    return [tensor.reshape(-1).view(torch.uint8) for tensor in tensors]


def split_chunks(content: Iterable[torch.Tensor], size: int) -> list[torch.Tensor]:
    """Split tensors into views of at most ``size`` elements, sorted by length so that they balance the streams."""
    return sorted((chunk for tensor in content for chunk in tensor.split(size)), key=len)


def allocate_like(like: torch.Tensor, device: torch.device) -> torch.Tensor:
    """Allocate an uninitialized tensor like ``like`` on ``device``, or on the CPU if the device is full."""
    try:
        return torch.empty(like.shape, dtype=like.dtype, device=device)
    except torch.OutOfMemoryError:
        return torch.empty(like.shape, dtype=like.dtype)


def can_receive_in_place(own: Sequence[torch.Tensor], offered: Sequence[torch.Tensor]) -> bool:
    """Return True if ``own`` is contiguous and matches the offered tensors in number, shape and dtype."""
    return len(own) == len(offered) and all(
        mine.is_contiguous() and (mine.shape, mine.dtype) == (theirs.shape, theirs.dtype)
        for mine, theirs in zip(own, offered, strict=True)
    )


def chunk_checksum(chunk: torch.Tensor) -> str:
    """Return a checksum of a byte tensor, based on the sum of its 64-bit words. Waits for the tensor's device."""
    size = len(chunk) // 8 * 8
    words = chunk[:size].clone() if chunk.storage_offset() % 8 else chunk[:size]  # `view` requires alignment.
    total = int(words.view(torch.int64).sum()) if size else 0
    return f"{total} {chunk[size:].tolist()}"


# -- Transport --------------------------------------------------------------------------------


class StateOffer:
    """The state of one step, which a sender makes available until the offer is revoked."""

    def __init__(self, step: int, state: Any, links: Sequence[heal_paths.Link] = ()) -> None:
        """Serialize ``links`` and the structure of ``state``. Contiguous tensors are referenced, not copied."""
        self.step = step
        self.name = uuid.uuid4().hex
        structure = tree_map_only(torch.Tensor, lambda tensor: allocate_like(tensor, torch.device("meta")), state)
        file = io.BytesIO()
        torch.save((self.name, structure, [tuple(link) for link in links]), file)
        self.description = file.getvalue()
        """The serialized offer name, state structure and addresses of the sender, without tensor contents."""

        self.content = as_bytes(tensor_leaves(state))
        self._lock = create_read_write_lock(IDLE_TIMEOUT_SECONDS)
        self._is_revoked = False

    def read_chunk(self, chunk: torch.Tensor, buffer: torch.Tensor) -> torch.Tensor:
        """Return a chunk of the state in host memory. Raises ConnectionError if the offer has been revoked.

        A chunk on a GPU is copied into ``buffer``. A chunk on the CPU is returned as it is, so the caller must call
        `check_valid` after using it.
        """
        with self._lock.r_lock():
            self.check_valid()
            return chunk if chunk.is_cpu else buffer[: len(chunk)].copy_(chunk)

    def check_valid(self) -> None:
        """Raise ConnectionError if the offer has been revoked, because the state may then have changed."""
        if self._is_revoked:
            raise ConnectionError

    def revoke(self) -> None:
        """Make further reads fail and wait for those in progress. Raises TimeoutError if a reader does not finish."""
        self._is_revoked = True
        with self._lock.w_lock():  # Acquired only once all readers have finished.
            pass


@dataclass(slots=True)
class Download:
    """The progress of one incoming transfer."""

    total_bytes: int = 0
    received_bytes: int = 0
    is_cancelled: bool = False
    address: str = ""
    """The sender's address from which the tensors are received."""
    seconds: float = 0.0
    """Duration of the completed transfer, without the time spent on choosing the address."""

    @property
    def fraction(self) -> float:
        """The fraction of the state that has arrived."""
        return min(1.0, self.received_bytes / max(1, self.total_bytes))

    def cancel(self) -> None:
        """Make all streams fail at their next read."""
        self.is_cancelled = True

    def read_into(self, connection: socket.socket, target: memoryview) -> None:
        """Fill ``target``, or raise ConnectionError if the stream is cut or the transfer is cancelled."""
        while target:
            count = connection.recv_into(target)
            if self.is_cancelled or not count:
                raise ConnectionError("the state transfer was cancelled" if self.is_cancelled else ABORTED)
            self.received_bytes += count
            target = target[count:]


class HealTransport(CheckpointTransport[Any]):
    """A torchft checkpoint transport that serves this rank's state and fetches the state of a peer."""

    def __init__(
        self,
        host: str,
        settings: RankSettings,
        on_receive: Callable[[], None] = lambda: None,
        on_corruption: Callable[[str], object] = print,
        disposable_state: Callable[[], Sequence[torch.Tensor]] = tuple,
    ) -> None:
        """Start a thread that serves this rank's state on all network interfaces.

        Clients must authenticate if the run has a secret. Exits if the kernel has no IPv6 support.

        Args:
            host: The address at which other groups reach this rank.
            settings: Provides the run's secret file and the user's choice of network interfaces.
            on_receive: Called before each incoming transfer.
            on_corruption: Called with a message if the received state is corrupt.
            disposable_state: Returns this rank's tensors, in the order in which they are sent, if a transfer may
                overwrite them. Otherwise it returns no tensors.
        """
        if not has_ipv6():  # torchft's servers also require it.
            sys.exit(f"error: the kernel of {host} has no IPv6 support; boot it without ipv6.disable=1")
        self._host = host
        self._settings = settings
        self._on_receive = on_receive
        self._on_corruption = on_corruption
        self._disposable_state = disposable_state
        self.has_partial_state = False
        """True if a transfer into this rank's own tensors has started and none has been verified since. The tensors
        must then not be used."""
        path = settings.secret_file
        self.secret = secret.read(Path(path)) if path else b""
        """The secret that a client must prove it has before it receives any state, or empty if the run has none."""
        self._failures = 0
        """Number of consecutive failed transfers to this rank."""
        self.download: Download | None = None
        """The progress of the incoming transfer, or None if none is running."""
        self.latest_download = Download()
        """The running or most recent incoming transfer."""

        accelerator = torch.accelerator.current_accelerator() if torch.accelerator.is_available() else None
        # Use a separate stream, because the default stream may be blocked waiting for the healing group.
        self._stream = torch.Stream(accelerator) if accelerator else None
        self._device = self._stream.device if self._stream else torch.device("cpu")

        self._offer: StateOffer | None = None
        self._offered = threading.Condition()
        """Guards `_offer` and is notified when a new offer is made."""
        self._server = _Server(self)
        threading.Thread(target=self._server.serve_forever, args=[0.1], name="transfer", daemon=True).start()

    @property
    def address(self) -> tuple[str, int]:
        """The host and port at which this rank serves its state."""
        return self._host, self._server.server_address[1]

    def metadata(self) -> str:
        """Return the address that a healing rank passes to `recv_checkpoint`."""
        host, port = self.address
        return f"{SCHEME}{host}:{port}"

    def shutdown(self, wait: bool = True) -> None:
        """Stop accepting connections and close the server socket. ``wait`` is ignored."""
        self._server.shutdown()
        self._server.server_close()

    def _set_thread_device(self) -> None:
        """Select this rank's GPU in a new thread, which would otherwise allocate memory on GPU 0."""
        if self._stream is not None:
            torch.accelerator.set_device_index(self._stream.device_index)

    def _new_buffer(self) -> torch.Tensor:
        """Allocate a host buffer for one chunk, pinned if there is a GPU."""
        return torch.empty(CHUNK_BYTES, dtype=torch.uint8, pin_memory=self._stream is not None)

    # -- Sending ---------------------------------------------------------------------------------

    def send_checkpoint(self, dst_ranks: list[int], step: int, state_dict: Any, timeout: timedelta) -> None:
        """Offer the live state to any group until `disallow_checkpoint`, ignoring ``dst_ranks`` and ``timeout``.

        This synchronizes the GPU, but does not wait for a transfer.
        """
        if self._stream is not None:
            torch.accelerator.synchronize()
        offer = StateOffer(step, state_dict, heal_paths.offered_links(self._host, self._settings))
        with self._offered:
            self._offer = offer
            self._offered.notify_all()

    def disallow_checkpoint(self) -> None:
        """Revoke the current offer and wait for reads in progress, raising TimeoutError if one does not finish.

        This must be called before the state changes.
        """
        with self._offered:
            offer = self._offer
            self._offer = None
        if offer is not None:
            offer.revoke()

    def serve_request(self, connection: socket.socket, request: str) -> None:
        """Send a healing rank the structure of the offered state, or one stream of its tensor data.

        Nothing is sent if the request does not match the current offer.

        ``request`` is either a step number, which requests the description of that step's offer, or an offer name and a
        stream index, which requests that stream's chunks and their digest. `PROBE_STREAM` requests filler instead. Only
        a request for a description waits, for up to `OFFER_TIMEOUT_SECONDS`.
        """
        name, _, stream = request.partition(" ")
        with self._offered:
            if not stream:
                self._offered.wait_for(
                    lambda: self._offer is not None and self._offer.step == int(name), OFFER_TIMEOUT_SECONDS
                )
            offer = self._offer

        if offer is None or name not in (offer.name, str(offer.step)):
            return
        if not stream:
            connection.sendall(offer.description)
            return
        if stream == PROBE_STREAM:
            filler = bytes(1 << 20)
            for _ in range(heal_paths.PROBE_BYTES // len(filler)):
                connection.sendall(filler)
            return

        self._set_thread_device()
        with get_stream_context(self._stream):
            buffer = self._new_buffer()
            checksums = []
            for chunk in split_chunks(offer.content, CHUNK_BYTES)[int(stream) :: NUM_STREAMS]:
                # The checksum needs no lock: if the state has started to change, the read that follows fails.
                checksums.append(chunk_checksum(chunk))
                send_patiently(connection, offer.read_chunk(chunk, buffer).numpy().data)
        offer.check_valid()  # Without a digest, the receiver reports an aborted transfer instead of a corrupt one.
        connection.sendall(fingerprint(checksums).encode())

    # -- Receiving -------------------------------------------------------------------------------

    def recv_checkpoint(self, src_rank: int, metadata: str, step: int, timeout: timedelta) -> Any:
        """Download, verify and return the state of the peer whose address is ``metadata``.

        If the ``disposable_state`` callback returns matching tensors, they are overwritten, even by a transfer that
        fails. ``src_rank`` and ``timeout`` are ignored. Exits if the sender uses a different wire format.

        Raises:
            OSError: The transfer was incomplete or corrupt.
            RankExit: The previous `MAX_CONSECUTIVE_FAILURES` transfers all failed.
        """
        if not metadata.startswith(SCHEME):
            problem = "cannot join the other replica groups because they run a different kit version"
            raise RankExit(f"error: {problem}", Cause.MISMATCH)
        if self._failures == MAX_CONSECUTIVE_FAILURES:
            raise RankExit(
                f"error: this replica group failed to receive the training state {MAX_CONSECUTIVE_FAILURES} times",
                Cause.CRASH,
            )
        self._on_receive()

        self._failures += 1
        host, _, port = metadata.removeprefix(SCHEME).rpartition(":")
        self.download = self.latest_download = Download()
        try:
            state = self._fetch_state(host, int(port), step)  # A failed transfer is retried in the next quorum.
        finally:
            self.download = None

        self._failures = 0
        self.has_partial_state = False
        return state

    def _fetch_state(self, host: str, port: int, step: int) -> Any:
        """Download and return the state of the peer with the default address ``host``, or raise OSError.

        See `_prepare_destination` for when this rank's tensors are overwritten.
        """
        with send_request((host, port), str(step), self.secret) as connection:
            description = connection.makefile("rb").read()
        if not description:
            raise ConnectionError(f"{host} is not offering its state for step {step}")
        name, structure, links = torch.load(io.BytesIO(description), weights_only=True)

        def open_stream(address: str, stream: int | str, timeout: float = 0.0) -> socket.socket:
            """Request one stream of the offer from one of the sender's addresses."""
            request = f"{name} {stream}"
            return send_request((address, port), request, self.secret, is_direct=address != host, timeout=timeout)

        def open_probe(address: str) -> socket.socket:
            """Request filler from one of the sender's addresses."""
            return open_stream(address, PROBE_STREAM, heal_paths.PROBE_TIMEOUT_SECONDS)

        state = self._prepare_destination(structure)
        chunks = split_chunks(as_bytes(tensor_leaves(state)), CHUNK_BYTES)
        download = self.latest_download
        download.total_bytes = sum(map(len, chunks))
        fastest = host
        if download.total_bytes >= heal_paths.MIN_STATE_BYTES:
            fastest = heal_paths.find_fastest_address([heal_paths.Link(*link) for link in links], open_probe)
        if fastest != host:
            print(f"healing from {host} through its faster address {fastest}", flush=True)
            try:
                self._receive_chunks(open_stream, fastest, chunks)
                return state
            except OSError as error:
                if download.is_cancelled or not heal_paths.is_reachable(host, open_probe):
                    raise
                print(f"could not heal through {fastest} ({error}); using {host} instead", flush=True)
        self._receive_chunks(open_stream, host, chunks)
        return state

    def _receive_chunks(
        self, open_stream: Callable[[str, int], socket.socket], address: str, chunks: Sequence[torch.Tensor]
    ) -> None:
        """Receive all streams from ``address`` into ``chunks``, and raise OSError if one is cut or corrupt."""
        download = self.latest_download
        download.address, download.received_bytes = address, 0
        started = time.monotonic()

        def receive(index: int) -> bool:
            """Receive one stream and return whether it is intact."""
            with open_stream(address, index) as connection:
                return self._receive_stream(connection, chunks[index::NUM_STREAMS])

        with ThreadPoolExecutor(NUM_STREAMS, initializer=self._set_thread_device) as pool:
            intact = list(pool.map(receive, range(NUM_STREAMS)))
        if not all(intact):
            problem = f"the state from {address} was corrupted in transit"
            self._on_corruption(problem)
            raise ConnectionError(problem)
        download.seconds = time.monotonic() - started

    def _prepare_destination(self, structure: Any) -> Any:
        """Return a copy of ``structure`` that contains the tensors into which the state will be received.

        These are this rank's own tensors if ``disposable_state`` returns matching ones, which sets `has_partial_state`.
        Otherwise they are new tensors, which are placed on the CPU if the GPU is full.
        """
        own = tensor_leaves(list(self._disposable_state()))
        if own and can_receive_in_place(own, tensor_leaves(structure)):
            if self._stream is not None:
                torch.accelerator.synchronize()  # Kernels from the warm-up may still use these tensors.
            self.has_partial_state = True
            remaining = iter(own)
            return tree_map_only(torch.Tensor, lambda _: next(remaining), structure)

        # Allocate on the stream that fills the tensors. Another stream may still be using memory that it freed.
        with get_stream_context(self._stream):
            return tree_map_only(torch.Tensor, lambda tensor: allocate_like(tensor, self._device), structure)

    def _receive_stream(self, connection: socket.socket, chunks: Sequence[torch.Tensor]) -> bool:
        """Receive one stream into ``chunks`` and return whether it is intact. Raise ConnectionError if it is cut."""
        download = self.latest_download
        with get_stream_context(self._stream):
            buffer = self._new_buffer()
            checksums = []
            for chunk in chunks:
                target = chunk if chunk.is_cpu else buffer[: len(chunk)]
                download.read_into(connection, target.numpy().data)
                if target is not chunk:
                    chunk.copy_(target)
                checksums.append(chunk_checksum(chunk))

        digest = fingerprint(checksums).encode()
        expected = bytearray(len(digest))
        Download().read_into(connection, memoryview(expected))  # The digest does not count as progress.
        return digest == expected


def send_patiently(connection: socket.socket, data: memoryview) -> None:
    """Send ``data``, applying the socket's timeout to each piece. ``sendall`` would apply it to the whole."""
    while data:
        data = data[connection.send(data) :]


def send_request(
    address: tuple[str, int], request: str, run_secret: bytes = b"", *, is_direct: bool = False, timeout: float = 0.0
) -> socket.socket:
    """Connect to a sender, authenticate unless ``run_secret`` is empty, send ``request`` and return the socket.

    Args:
        is_direct: Whether ``address`` differs from the sender's default address.
        timeout: Timeout for each socket operation, or 0 for `IDLE_TIMEOUT_SECONDS`.
    """
    connection = secret.connect(address, timeout or IDLE_TIMEOUT_SECONDS, run_secret, is_direct=is_direct)
    enable_keepalive(connection, PEER_TIMEOUT_SECONDS)
    connection.sendall(f"{request}\n".encode())
    return connection


class _Server(socketserver.ThreadingTCPServer):
    """Accepts connections from ranks that request this rank's state."""

    address_family = socket.AF_INET6
    request_queue_size = 1024
    daemon_threads = True

    def __init__(self, transfer: HealTransport) -> None:
        """Listen on a free port on all interfaces."""
        self.transfer = transfer
        super().__init__(("", 0), _Handler)

    def handle_error(self, request: Any, client_address: Any) -> None:
        """Ignore every error of a request handler, because a lost or late receiver is not a failure of this rank."""


class _Handler(socketserver.StreamRequestHandler):
    """Authenticates and serves one connection from a healing rank."""

    timeout = IDLE_TIMEOUT_SECONDS
    server: _Server

    def handle(self) -> None:
        """Serve one request, or close the connection if the run has a secret and the client fails to authenticate."""
        transfer = self.server.transfer
        if transfer.secret:
            hello = self.rfile.read(secret.HELLO_BYTES)
            host, port = transfer.address
            if hello.startswith(secret.DIRECT_PREFIX):
                host = self.connection.getsockname()[0].removeprefix("::ffff:")  # The prefix of a mapped IPv4 address.
            challenge, expected = secret.server_handshake(transfer.secret, (host, port), hello)
            self.connection.sendall(challenge)
            if not hmac.compare_digest(self.rfile.read(secret.NONCE_BYTES), expected):
                return
        transfer.serve_request(self.connection, self.rfile.readline(200).decode().strip())
