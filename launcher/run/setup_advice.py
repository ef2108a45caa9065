"""Suggest a simpler setup for a run that never trained a step.

Each fallback requires less of the cluster than the previous one.
"""

from __future__ import annotations

from launcher.common.protocol.exit_causes import Cause
from launcher.run.manifest import Manifest

#: Causes that may stem from the network between replica groups. Errors with other causes include their own advice.
POSSIBLE_NETWORK_CAUSES = (Cause.CRASH, Cause.HANG, Cause.UNKNOWN)


def suggest_fallback(manifest: Manifest, cause: Cause) -> str:
    """Suggest a simpler setup to try after a failure, or return ""."""
    if manifest.kind.is_user_code or cause not in POSSIBLE_NETWORK_CAUSES:
        return ""
    is_on_gpus = manifest.hardware.get("device", "cuda") == "cuda"
    if manifest.group_size > 1 and is_on_gpus and manifest.transport != "gloo":
        return (
            "if the error is unclear, try TCP between the replica groups: add ` -- "
            "--fault_tolerance.process_group=gloo` to the `submit` or `sbatch` command"
        )
    if manifest.group_size > 1:
        nodes = manifest.group_size * manifest.nodes_per_group
        return (
            "if the error is unclear, try one replica group, which needs no gradient exchange: `--replicas 1 "
            f"--nodes-per-replica {nodes}` (for sbatch, `--array=0 --nodes={nodes}`)"
        )
    return "if the error is unclear, run `launcher gpu-check` to find the failing component" if is_on_gpus else ""
