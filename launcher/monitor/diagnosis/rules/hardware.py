"""Rules for faulty GPUs and nodes."""

from __future__ import annotations

from collections.abc import Iterator

from launcher.common.hardware.xids import CATALOG_URL, XidAdvice, xid_advice
from launcher.monitor.diagnosis.finding import Finding, make_finding
from launcher.tracking.exclusions import BAD_NODE_LOSS_THRESHOLD, losses_by_node
from launcher.tracking.state.snapshot import Snapshot


def check_gpu_errors(snapshot: Snapshot) -> Iterator[Finding]:
    """Report recent harmful Xids from which the group has not recovered."""
    if snapshot.state.reached_last_step:
        return

    for replica, group in snapshot.state.groups.items():
        incident = snapshot.state.last_incident.get(replica)
        recovered_at = 0.0
        if incident is not None and incident.recovered_at is not None:
            recovered_at = incident.recovered_at
        for (host, index, xid), t in group.xids.items():
            is_over = t < recovered_at or snapshot.now - t >= 600
            advice = xid_advice(xid)
            if is_over or advice is XidAdvice.IGNORE:
                continue
            is_unusable = advice in (XidAdvice.LEAVE, XidAdvice.RESET)
            what = f"{host} GPU {index} Xid {xid}"
            text = f"GPU {index} of {host} reported Xid {xid}: {advice.value} ({CATALOG_URL})"
            yield make_finding("gpu_xid", replica=replica, what=what, message=text, escalate=is_unusable)


def check_bad_nodes(snapshot: Snapshot) -> Iterator[Finding]:
    """Advise draining nodes on which groups were lost repeatedly."""
    for host, count in losses_by_node(snapshot.state, snapshot.now).items():
        is_in_service = host in snapshot.slurm.nodes and not snapshot.slurm.nodes[host].is_drained
        if count >= BAD_NODE_LOSS_THRESHOLD and is_in_service:
            drain = f"`scontrol update NodeName={host} State=DRAIN Reason=repeated-failures`"
            text = f"replica groups were lost {count} times on {host}: as an administrator, drain it with {drain}"
            yield make_finding("bad_node", what=host, message=text)
