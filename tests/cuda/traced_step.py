"""Record the stream operations of one step: ``python -m tests.cuda.traced_step FLAGS…``, with ``stubs/trace.c``."""

import ctypes
import os

from tests.cuda.memory_peaks import build_rank

if __name__ == "__main__":
    rank = build_rank(int(os.environ["TRACED_RANKS"]))
    rank.train_step(2)
    ctypes.CDLL(None).trace_start()
    rank.train_step(2)
    ctypes.CDLL(None).trace_stop()
    os._exit(0)
