"""Add 60 s of disk latency per file, for ``--experimental.custom_import``. Also imports `llamas`."""

import os
import time

import benchmarks.llamas

__all__ = ["benchmarks"]
SECONDS = 60.0
os.fsync = lambda fd: time.sleep(SECONDS)
