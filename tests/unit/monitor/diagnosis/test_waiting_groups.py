"""The status names the reason for which a group waits, and promises no recovery while nothing can start."""

from __future__ import annotations

from dataclasses import replace

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import Health, judge
from launcher.monitor.display.group_table import render_group_table
from launcher.slurm.slurm_records import Job
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_commits, add_event, array_task, slurm_nodes
from tests.support.guardian_decisions import state_with_silent_group


def snapshot_with(task: Job, **node_states: str) -> Snapshot:
    """Return a run in which group 0 trains, and the lost group 1 has this task."""
    state = state_with_silent_group()
    add_commits(state, 113.0, 20, 0)
    slurm = ClusterStatus(113.0, [array_task(0, "RUNNING"), task], slurm_nodes(3, **node_states), has_guardian=True)
    return Snapshot(state=state, now=113.0, slurm=slurm)


def dead_task_with_replacement(reason: str) -> Job:
    replacement = replace(array_task(1, "PENDING", reason), array_job_id=70, added_at=112.0)
    return replace(array_task(1, "RUNNING"), duplicates=(replacement,))


def table_of(snapshot: Snapshot) -> str:
    return "\n".join(line.plain for line in render_group_table(snapshot, 200, 10))


@pytest.mark.parametrize("reason", ["QOSMaxGRESPerUser", "JobArrayTaskLimit", "Resources", "Priority", "Licenses"])
@pytest.mark.parametrize("is_replacement", [False, True])
def test_verdict_and_table_name_the_reason_of_a_task_that_cannot_start(reason: str, is_replacement: bool) -> None:
    snapshot = snapshot_with(dead_task_with_replacement(reason) if is_replacement else array_task(1, "PENDING", reason))
    verdict = judge(snapshot, diagnose(snapshot))
    assert (verdict.health, verdict.recovers) == (Health.DEGRADED, False)
    assert ("free node" if reason in ("Resources", "Priority") else reason) in verdict.reason
    assert reason in table_of(snapshot)


@pytest.mark.parametrize(
    ("task", "recovers"),
    [
        (array_task(1, "PENDING", "BeginTime"), True),
        (array_task(1, "PENDING", "None"), True),
        (array_task(1, "FAILED"), True),
        (array_task(1, "COMPLETING", "NonZeroExitCode"), True),
        (array_task(1, "COMPLETING"), False),
        (array_task(1, "CANCELLED"), False),
        (array_task(1, "SUSPENDED"), False),
    ],
)
def test_run_counts_as_recovering_only_if_the_lost_groups_task_may_run(task: Job, recovers: bool) -> None:
    assert judge(snapshot_with(task), []).recovers is recovers


@pytest.mark.parametrize(("reason", "is_reported"), [("PartitionDown", True), ("QOSMaxGRESPerUser", False)])
def test_blocked_replacement_is_a_finding_unless_the_old_task_frees_its_quota(reason: str, is_reported: bool) -> None:
    kinds = [finding.kind for finding in diagnose(snapshot_with(dead_task_with_replacement(reason)))]
    assert ("never_starts" in kinds) is is_reported


@pytest.mark.parametrize("reason", ["BeginTime", "None", "Resources"])
def test_node_shortage_does_not_clear_while_slurms_reason_changes(reason: str) -> None:
    snapshot = snapshot_with(array_task(1, "PENDING", reason), w1="down", w2="down")
    assert "no_free_node" in [finding.kind for finding in diagnose(snapshot)]


def test_group_on_a_silent_node_without_a_replacement_is_shown_as_waiting_for_slurm() -> None:
    assert "SlurmdTimeout" in table_of(snapshot_with(array_task(1, "RUNNING"), w1="alloc*"))
    assert "SlurmdTimeout" not in table_of(snapshot_with(array_task(1, "RUNNING")))


def test_requeue_notice_omits_slurms_placeholder_reason() -> None:
    notice = add_event(state_with_silent_group(), 113.0, "queued", 1, reason="None")
    assert notice == "replica 1 requeued by Slurm, waiting for the scheduler"
