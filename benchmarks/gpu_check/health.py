"""What does the health check say that each replica group makes before it starts, and what NVIDIA's own tool?"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator

from benchmarks.gpu_check.machine import Machine
from launcher.node import health_check


def answers(machine: Machine) -> Iterator[str]:
    yield f"- the health check says: {health_check.check_node(machine.device, machine.ranks) or 'the node is good'}"
    if machine.device == "cuda" and not machine.is_small:
        asked = ["nvidia-smi", "-q", "-d", "MEMORY,ECC,ROW_REMAPPER,PERFORMANCE,TEMPERATURE"]
        said = subprocess.run(asked, capture_output=True, text=True, timeout=50, check=True)
        yield from ("```", said.stdout.strip(), "```")
