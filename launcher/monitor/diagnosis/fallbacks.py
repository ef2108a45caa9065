"""What to try next if a run has never trained a step. Each rung of the ladder needs less of the cluster than the one
before."""

from __future__ import annotations

from launcher.common.exit_causes import Cause
from launcher.run import Manifest

#: Causes behind which the network between the replica groups may be. The others say themselves what to do.
POSSIBLE_NETWORK_CAUSES = (Cause.CRASH, Cause.HANG, Cause.UNKNOWN)


def suggest_fallback(manifest: Manifest, cause: Cause) -> str:
    """What to try after a run that has ended for this cause; empty if its error says more."""
    if manifest.kind.is_user_code or cause not in POSSIBLE_NETWORK_CAUSES:
        return ""
    is_on_gpus = manifest.hardware.get("device", "cuda") == "cuda"
    if manifest.group_size > 1 and is_on_gpus and manifest.transport != "gloo":
        return (
            "if the error does not help you, try TCP between the replica groups: add ` -- "
            "--fault_tolerance.process_group=gloo` to the `submit` line"
        )
    if manifest.group_size > 1:
        nodes = manifest.group_size * manifest.nodes_per_group
        return (
            "if the error does not help you, try one replica group, which exchanges nothing: `--replicas 1 "
            f"--nodes-per-replica {nodes}`"
        )
    return (
        "if the error does not help you, type `make gpu-check` on one of these nodes: it says which part fails"
        if is_on_gpus
        else ""
    )
