"""Keys and gates for ranks that a test starts without a run."""

from launcher.common import loopback
from launcher.common.protocol import secret
from launcher.train.gate.process import Forwarding, Gate, serve, start_thread

KEY = b"the key of a test"


def create_key(folder):
    """Return the value of TFT_KEY_FILE for the ranks that share ``folder``."""
    folder.mkdir(parents=True, exist_ok=True)
    secret.create(folder / "port.key")
    return str(folder / "port.key")


class ThreadGate(Gate):
    """A gate in threads of this process, so that `lose_power` silences its sockets too."""

    def __init__(self, run_key):
        self.run_key = run_key
        self.tcp_key = loopback.create_tcp_key(trust_local_users=False)

    def forward(self, listener, source, target):
        with listener:
            start_thread(serve, listener.dup(), Forwarding(source, target, self.run_key, self.tcp_key))
