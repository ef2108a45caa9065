"""Parts of the kit as real processes, servers and files, without Slurm and without root."""

from tests.support.runs import run
from tests.support.simulated_gpus import gpus

__all__ = ["gpus", "run"]
