"""Report the result of the health check that precedes a replica group's start, and the output of NVIDIA's tool."""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

from benchmarks.gpu_check.machine import Machine
from launcher.node import health_check


def answers(machine: Machine) -> Iterator[str]:
    yield f"- health check result: {health_check.check_node(machine.device, machine.ranks) or 'the node is healthy'}"
    if machine.device == "cuda" and not machine.is_small:
        asked = ["nvidia-smi", "-q", "-d", "MEMORY,ECC,ROW_REMAPPER,PERFORMANCE,TEMPERATURE"]
        said = subprocess.run(asked, capture_output=True, text=True, timeout=50, check=True)
        yield from ("```", said.stdout.strip(), "```")
