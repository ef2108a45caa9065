"""The simulated GPU, for tests that need it."""

from __future__ import annotations

from tests.support.simulated_gpus import gpus

__all__ = ["gpus"]
