"""Parts of the kit as real processes, servers and files, without Slurm and without root."""

from tests.gpu.conftest import gpus
from tests.unit.conftest import run

__all__ = ["gpus", "run"]
