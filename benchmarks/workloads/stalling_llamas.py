"""The models of `llamas.py`, in ranks that `disturbances.py` can stall. Use with ``--experimental.custom_import``."""

from benchmarks.workloads import llamas
from tests.support import stalls

__all__ = ["llamas", "stalls"]
