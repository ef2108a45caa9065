"""Report the result of the health check that precedes each attempt, and the output of ``nvidia-smi``."""

from __future__ import annotations

import shutil
from collections.abc import Iterator

from launcher.common.system import run
from launcher.node import health_check
from launcher.tools.gpu_check.check_context import CheckContext, Problem

NVIDIA_SMI = ("nvidia-smi", "-q", "-d", "MEMORY,ECC,ROW_REMAPPER,PERFORMANCE,TEMPERATURE")


def check_health(context: CheckContext) -> Iterator[str]:
    """Check the node as a replica group with all of its GPUs would."""
    ranks = max(1, len(context.machine.gpus))
    guards_loopback = context.request.trust_local_users == "off"
    problem = health_check.check_node(context.request.device, ranks, guards_loopback=guards_loopback)
    yield Problem(f"- **FAILED**: {problem}") if problem else "- the node is healthy"
    if context.machine.gpus and not context.request.is_small and shutil.which(NVIDIA_SMI[0]):
        path = context.folder / "nvidia-smi.txt"
        path.write_text(run(NVIDIA_SMI).stdout)
        yield f"- the output of `nvidia-smi` is in {context.folder.name}/{path.name}"
