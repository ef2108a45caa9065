"""The verdict and the alerts name what really happened."""

from dataclasses import replace

import pytest

from launcher.config.field_errors import unknown_field_message
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.verdict import judge
from launcher.monitor.exporters.alerts import CAUSE_TIMEOUT_SECONDS, collect_alerts
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_event, add_quorum, array_task, training_state


@pytest.fixture
def alerts_at(monkeypatch):
    def alerts_at(state, now):
        with monkeypatch.context() as patch:
            patch.setattr("time.time", lambda: now)
            return [alert.message for alert in collect_alerts(state, [])]

    return alerts_at


def requeued_state():
    state = training_state()
    add_quorum(state, 111.0, 0, step=20)
    add_event(state, 111.0, "slurm_cancelled", 1, due="JOB REQUEUE")
    return state


@pytest.mark.parametrize(
    ("kind", "fields", "causes"),
    [
        ("exit", {"code": 75, "next": "requeued", "cause": "MOVED"}, []),
        ("exit", {"code": 75, "next": "requeued", "cause": "PREEMPTED"}, ["preempted"]),
        ("action", {"action": "requeue", "why": "silent", "cause": "HANG"}, ["hang: silent"]),
    ],
)
def test_own_requeue_is_not_blamed_on_a_person_if_slurms_line_comes_first(alerts_at, kind, fields, causes):
    state = requeued_state()
    assert alerts_at(state, 111.5) == []
    add_event(state, 111.6, kind, 1, attempt=1, **fields)
    assert alerts_at(state, 112.0) == [f"replica 1 on w1 is lost: {cause}" for cause in causes]


def test_requeue_by_a_person_is_still_reported(alerts_at):
    assert alerts_at(requeued_state(), 112 + CAUSE_TIMEOUT_SECONDS) == ["replica 1 on w1 is lost: requeued by a person"]


@pytest.mark.parametrize(("exchange", "verdict"), [(0.83, "NEEDS ATTENTION"), (0.2, "HEALTHY")])
def test_tcp_fallback_needs_attention_if_it_dominates_the_steps_from_the_start(exchange, verdict):
    state = training_state()
    for group in state.groups.values():
        group.latest_attempt.step_times_by_rank[0] = {"compute": 1 - exchange, "exchange": exchange, "wait": 0}
    snapshot = Snapshot(state=state, now=110.0)
    assert diagnose(snapshot) == [], "TCP was the user's choice"

    add_event(state, 110.0, "network", 0, nccl_given_up=True, nccl_problem="no device")

    (finding,) = diagnose(snapshot)
    assert f"takes {exchange:.0%} of each step" in finding.message
    assert judge(snapshot, [finding]).headline == verdict
    assert finding not in diagnose(replace(snapshot, has_ended=True))


def test_stall_of_a_suspended_run_names_the_suspension():
    slurm = ClusterStatus(jobs=[array_task(task, "SUSPENDED") for task in (0, 1)])
    (finding,) = diagnose(Snapshot(state=training_state(), now=5000.0, slurm=slurm))
    assert "Slurm has suspended" in finding.message
    assert "stacks" not in finding.message


def test_run_is_not_healthy_while_a_suspended_group_is_still_in_the_quorum():
    slurm = ClusterStatus(jobs=[array_task(0, "RUNNING"), array_task(1, "SUSPENDED")])
    verdict = judge(Snapshot(state=training_state(), now=112.0, slurm=slurm), [])
    assert (verdict.headline, verdict.reason) == ("DEGRADED", "replica 1 is not training (SUSPENDED in Slurm)")


def test_misspelled_section_is_not_reported_as_renamed():
    known = ["optimizer.lr", "debug.seed", "training.steps"]
    assert unknown_field_message("optimiser.lr", known).endswith("did you mean optimizer.lr?")
    assert unknown_field_message("training.seed", known) == "training.seed is now debug.seed"
