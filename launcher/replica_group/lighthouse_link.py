"""Connect a replica group to the latest lighthouse of its run, and disconnect it from older ones."""

from __future__ import annotations

import socket
import threading
import time
import weakref
from collections.abc import Callable
from functools import cache

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError
from launcher.common.logs import ignore_errors, logger
from launcher.lighthouse import LighthouseDir
from launcher.lighthouse.relay import Relay
from launcher.node.task_context import TaskContext
from launcher.replica_group.lighthouse_outage import OutageHandler, SendAlert

#: Interval between checks for a newer lighthouse, and between decisions during an outage.
POLL_INTERVAL_SECONDS = 2.0
#: Interval between connection retries while the lighthouse is unavailable.
RETRY_INTERVAL_SECONDS = 1.0


class LighthouseLink:
    """Opens a launcher's connections to the lighthouse, and passes outages to an `OutageHandler`."""

    def __init__(self, context: TaskContext, send_alert: SendAlert) -> None:
        self._folder = LighthouseDir.for_run(context.run, context.manifest)
        self._fallback_url = context.manifest.lighthouse
        self._trust_local_users = not context.settings.guards_loopback
        self._outages = OutageHandler(context, send_alert, self._probe)
        self._generations: weakref.WeakKeyDictionary[socket.socket, int] = weakref.WeakKeyDictionary()
        """The generation of the lighthouse at the other end of each connection."""
        self._lock = threading.Lock()
        """Protects `_generations`, because the relay connects from several threads."""
        self._failing_since: float | None = None
        """Monotonic time since which all connections have failed."""
        self._is_closed = False
        self._log_once = cache(logger.warning)

    def start_relay(self, may_connect: Callable[[], bool]) -> str:
        """Start the relay through which the ranks reach the lighthouse, and return its URL."""

        def connect_if_allowed() -> socket.socket | None:
            return self.connect() if may_connect() else None  # The relay retries after None.

        relay = Relay(
            connect_if_allowed, retry_interval=RETRY_INTERVAL_SECONDS, trust_local_users=self._trust_local_users
        )
        return f"http://127.0.0.1:{relay.port}"

    def connect(self) -> socket.socket | None:
        """Return a new connection to the latest lighthouse, or None if it is unreachable."""
        started_at = time.monotonic()
        connection = None
        try:
            connection = self._open_connection()
        except (KitError, OSError) as error:  # Its directory may be unavailable, or its secret unreadable on this node.
            self._log_once(f"the lighthouse cannot be reached: {error}")
        if connection is not None:
            self._failing_since = None
        elif self._failing_since is None:
            self._failing_since = started_at
        return connection

    def _open_connection(self) -> socket.socket | None:
        generation = self._folder.latest_generation()
        self._disconnect_older(generation)
        connection = self._folder.connect(self._fallback_url)
        if connection is None:
            return None
        if self._folder.latest_generation() != generation:  # The connection may lead to either lighthouse.
            connection.close()
            return None
        with self._lock:
            self._generations[connection] = generation
        return connection

    def _disconnect_older(self, generation: int) -> None:
        """Shut down the connections to a replaced lighthouse, which keeps serving if it has lost the file system."""
        with self._lock:
            for connection in [each for each, number in self._generations.items() if number < generation]:
                with ignore_errors(OSError):  # The relay has closed the connection.
                    connection.shutdown(socket.SHUT_RDWR)

    def _probe(self) -> bool:
        connection = self.connect()
        if connection is not None:
            connection.close()
        return connection is not None

    def start_polling(self, until: Callable[[], bool]) -> None:
        def poll_forever() -> None:
            pause = threading.Event()
            while not pause.wait(POLL_INTERVAL_SECONDS):  # A hosted lighthouse would die with this thread.
                if not (self._is_closed or until()):
                    self.poll()

        threading.Thread(target=poll_forever, name="lighthouse", daemon=True).start()

    def poll(self) -> None:
        """Leave a replaced lighthouse, and handle an outage. Stock torchft clients never reconnect by themselves."""
        with absorb("check the lighthouse", KitError, OSError):
            self._disconnect_older(self._folder.latest_generation())
            if (since := self._failing_since) is None:
                self._outages.reset()
            else:
                self._outages.handle(since)
                self._probe()  # The ranks may have exited, so that nothing else would end the outage.

    def is_host(self) -> bool:
        """Return True if this task started the latest lighthouse, even if that has exited."""
        return self._outages.is_host()

    def is_takeover_pending(self) -> bool:
        """Return True if the lighthouse is unreachable, and this task may still take over."""
        is_lost = self._failing_since is not None or self._outages.is_starting
        return is_lost and self._outages.usable_terms() is not None

    def close(self) -> None:
        """Stop polling, and stop a lighthouse that this task hosts, so that another group takes over at once."""
        self._is_closed = True
        self._outages.stop_hosting()
