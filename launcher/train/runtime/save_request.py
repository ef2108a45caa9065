"""The signal with which a launcher makes its ranks save a checkpoint and continue to train."""

import signal

SAVE_SIGNAL = signal.SIGRTMIN + 9


class SaveRequest:
    """Whether this rank has received `SAVE_SIGNAL`, and has not yet passed the request on to the other ranks."""

    def __init__(self) -> None:
        self.is_set = False

    def install_signal_handler(self) -> None:
        signal.signal(SAVE_SIGNAL, self._on_signal)

    def _on_signal(self, *details: object) -> None:
        self.is_set = True


save_request = SaveRequest()
