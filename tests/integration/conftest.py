"""Fixtures for tests that use real processes, servers and files, but neither Slurm nor root."""

from tests.support.runs import run
from tests.support.simulated_gpus import gpus

__all__ = ["gpus", "run"]
