"""Tests of how events update the run state, in situations that the recorded logs do not cover."""

from __future__ import annotations

import io
import itertools

import pytest
from rich.console import Console

from launcher.common.events.event_types import QuorumWait
from launcher.common.protocol.exit_causes import Cause
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display import run_metrics
from launcher.monitor.display.screen import render_log_line, render_plain_text
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from tests.support.events import (
    add_commits,
    add_event,
    add_quorum,
    state_after_crash,
    state_after_full_restart,
    training_state,
    with_manifest,
)


def test_crash_incident_records_cause_and_cost_and_ends_when_lost_group_commits_again() -> None:
    state = state_after_crash()
    add_commits(state, 113.5, 20, 0, committed=False)
    add_commits(state, 114.0, 20, 0)
    add_event(state, 120.0, "launch", 1, attempt=2, host="w3")
    assert "behind: will heal" in add_quorum(state, 125.0, 0, "1b", step=30)
    assert state.groups[1].state is GroupState.HEALING

    add_event(state, 126.0, "heal", 1, rank=0, step=30, source=0)
    add_event(state, 126.5, "gathered", 0, seconds=1.5)
    notice = add_commits(state, 127.0, 30, 0, 1)
    assert "replica 1 RECOVERED: commits again at step 31, 15.0 s after its loss" in notice

    (incident,) = state.incidents
    assert incident.why == "process crash: rank 0 was killed by SIGKILL"
    assert (incident.steps_lost, incident.survivor_stall_s) == (1, 4.0)
    assert (incident.healed_from, incident.others_waited_s) == (0, 1.5)
    assert (state.groups[1].attempt, state.groups[1].host) == (2, "w3")


def test_steps_that_wrapped_command_repeats_after_restart_count_as_lost() -> None:
    """A wrapped command has no quorum events that would show the loss."""
    state = with_manifest(RunState(1), python="/mine/bin/python", lighthouse="")
    add_event(state, 90.0, "launch", 0, attempt=1, host="w0")
    for t, step in ((100.0, 23), (101.0, 24)):
        add_commits(state, t, step, 0)
    add_event(state, 102.0, "exit", 0, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_event(state, 103.0, "launch", 0, attempt=2, host="w0")
    for t, step in ((110.0, 20), (111.0, 21)):  # The command resumes from the checkpoint of step 20.
        add_commits(state, t, step, 0)
    assert run_metrics.failure_metrics(state)["steps_lost"] == state.incidents[0].steps_lost == 5


def test_repeated_steps_of_wrapped_command_lower_step_efficiency() -> None:
    state = with_manifest(RunState(1), python="/mine/bin/python", lighthouse="")
    for attempt, steps in ((1, range(10)), (2, range(5, 10))):
        add_event(state, 100.0 * attempt, "launch", 0, attempt=attempt, host="w0")
        for step in steps:
            add_commits(state, 100.0 * attempt + step + 1, step, 0)
        add_event(
            state, 100.0 * attempt + 20, "exit", 0, attempt=attempt, code=1, reason="rank 0 was killed by SIGKILL"
        )
    assert run_metrics.failure_metrics(state)["step_efficiency"] == pytest.approx(10 / 15)


@pytest.mark.parametrize(("peer_log_start", "detected_at"), [(100.0, 112.0), (111.5, None)])
def test_detection_time_without_lighthouse_log_comes_from_peer_log_only_if_it_covers_loss(
    peer_log_start: float, detected_at: float | None
) -> None:
    """If the peer's log starts after the loss, the time is unknown, because an earlier quorum may be missing."""
    state = RunState(2)
    add_event(state, 90.0, "launch", 1, attempt=1, host="w1")
    add_commits(state, 100.0, 0, 1)
    if peer_log_start < 111.0:
        add_commits(state, peer_log_start, 0, 0)
    add_event(state, 111.0, "exit", 1, attempt=1, code=1, reason="was stopped by SIGTERM")
    if peer_log_start > 111.0:
        add_commits(state, peer_log_start, 20, 0)
    add_event(state, 112.0, "quorum", 0, quorum_id=2, step=20)
    assert state.incidents[0].detected_at == detected_at


@pytest.mark.parametrize(
    ("xid", "why"),
    [
        (31, "CUDA error: an illegal memory access"),
        (92, "CUDA error: an illegal memory access"),
        (94, "Xid 94 on GPU 3"),
    ],
)
def test_only_fatal_hardware_xid_replaces_exit_reason_as_incident_cause(xid: int, why: str) -> None:
    state = training_state()
    add_event(state, 111.9, "xid", 1, attempt=1, host="w1", gpu=3, xid=xid)
    add_event(state, 112.0, "exit", 1, attempt=1, code=1, reason="CUDA error: an illegal memory access", cause="CRASH")
    assert state.incidents[0].why == f"process crash: {why}"


@pytest.mark.parametrize(("sync_every", "differ"), [(1, True), (100, False)])
def test_weight_mismatch_after_full_restart_is_reported_only_if_groups_sync_every_step(
    sync_every: int, differ: bool
) -> None:
    state = with_manifest(training_state(), sync_every=sync_every)
    add_event(state, 111.0, "weights", 1, step=20, rank=0, hash="a")
    for replica in 0, 1:
        add_event(state, 112.0, "exit", replica, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_quorum(state, 120.0, "0b", "1b")

    notice = add_event(state, 125.0, "weights", 0, step=20, rank=0, hash="b")
    assert ("WEIGHTS DIFFER" in notice) is differ


def test_unknown_number_of_groups_is_inferred_from_quorum() -> None:
    state = RunState()
    add_quorum(state, 100.0, 0, 1)
    assert (state.size, len(state.quorum.members)) == (2, 2)


def test_step_repeated_after_loss_of_two_groups_counts_once_in_steps_lost() -> None:
    """This holds however many groups were lost in the step, and however many report it."""
    state = training_state(4)
    add_event(state, 112.0, "exit", 2, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_event(state, 112.0, "exit", 3, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_commits(state, 112.5, 20, 0, 1, committed=False)
    add_quorum(state, 113.0, 0, 1, step=20)
    add_commits(state, 114.0, 20, 0, 1)

    assert [incident.steps_lost for incident in state.incidents] == [1, 1]
    assert run_metrics.failure_metrics(state)["steps_lost"] == 1


def test_steps_lost_includes_steps_since_checkpoint_after_full_restart() -> None:
    state = training_state()
    for replica in (0, 1):
        add_event(state, 112.0, "exit", replica, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
        add_event(state, 115.0, "launch", replica, attempt=2, host=f"w{replica}")
    add_quorum(state, 120.0, "0b", "1b")  # The groups join at step 0, and then load the checkpoint of step 12.
    add_commits(state, 121.0, 12, 0, 1)
    add_commits(state, 122.0, 13, 0, 1)

    assert sum(incident.steps_lost for incident in state.incidents) == 8
    assert run_metrics.failure_metrics(state)["steps_lost"] == 8


@pytest.mark.parametrize(
    ("reason", "cause"),
    [
        ("was stopped by SIGTERM", "unknown: was stopped by SIGTERM"),
        ("hung: did not join", "hang: did not join"),
        ("its time limit is near", "time limit"),
        ("unfit node: the fan is off", "unfit node: the fan is off"),
    ],
)
def test_incident_names_the_cause_of_the_exit_only_once(reason: str, cause: str) -> None:
    assert state_after_crash(reason).incidents[0].why.startswith(cause)


def test_incident_names_a_cause_that_the_reason_lacks() -> None:
    state = state_after_crash("rank 3 exited with code 1: MemoryError", cause="OUT_OF_MEMORY")
    assert state.incidents[0].why.startswith("out of memory: rank 3 exited with")


@pytest.mark.parametrize(("due", "cause"), [("PREEMPTION", "preempted"), ("NODE FAILURE", "node down")])
def test_late_preemption_or_node_failure_event_overrides_exit_reason_as_incident_cause(due: str, cause: str) -> None:
    state = state_after_crash("was stopped by SIGTERM")
    add_event(state, 120.0, "launch", 1, attempt=2, host="w3")
    add_event(state, 111.0, "slurm_cancelled", 1, host="w1", due=due)
    assert state.incidents[0].why == cause


def test_late_events_from_disconnected_node_do_not_affect_new_attempt() -> None:
    """The node logs Slurm's cancellation only when it is reachable again."""
    state = training_state()
    add_quorum(state, 113.0, 0, step=20)
    add_event(state, 114.0, "node", 1, host="w1", silent=True)
    add_event(state, 120.0, "launch", 1, attempt=2, host="w3")
    add_event(state, 150.0, "slurm_cancelled", 1, host="w1", due="NODE FAILURE")
    add_event(state, 151.0, "exit", 1, attempt=1, host="w1", code=143, reason="was stopped by SIGTERM")

    assert state.incidents[0].why == "node unreachable"
    assert state.groups[1].state is GroupState.STARTING, (
        "an earlier attempt must not change the state of the new attempt"
    )
    assert state.groups[1].latest_attempt.evidence == []


def test_new_attempt_is_detected_without_its_launch_event() -> None:
    """A full disk can lose that event. The guardian would then restart the old attempt, or requeue a training group."""
    state = state_after_crash()
    add_event(state, 120.0, "start", 1, attempt=2, host="w3", rank=0)
    assert (state.groups[1].attempt, state.groups[1].nodes) == (2, ("w3",))
    assert not state.groups[1].latest_attempt.has_ended
    assert state.incidents[0].started_at == 120.0


def test_requeue_by_launcher_is_not_attributed_to_user() -> None:
    state = state_after_crash("rank 0 exited with code 1: x", next="requeued")
    add_event(state, 113.5, "slurm_cancelled", 1, host="w1", due="JOB REQUEUE")
    assert state.incidents[0].why == "process crash: rank 0 exited with code 1: x"


def test_requeue_by_launcher_is_not_attributed_to_user_if_quorum_precedes_exit_event() -> None:
    state = training_state()
    add_event(state, 130.0, "slurm_cancelled", 1, host="w1", due="JOB REQUEUE")
    add_quorum(state, 130.5, 0, step=21)
    add_event(state, 130.8, "exit", 1, attempt=1, code=1, reason="unfit node: x", cause="UNFIT_NODE", next="requeued")
    assert state.incidents[0].why.startswith("unfit node")


def test_user_requeue_after_earlier_launcher_requeue_is_attributed_to_user() -> None:
    state = state_after_crash("rank 0 exited with code 1: x", next="requeued")
    add_event(state, 120.0, "launch", 1, attempt=2, host="w3")
    add_quorum(state, 125.0, 0, "1b", step=30)
    add_commits(state, 126.0, 30, 0, 1)
    add_event(state, 130.0, "slurm_cancelled", 1, host="w3", due="JOB REQUEUE")
    add_event(state, 131.0, "exit", 1, attempt=2, code=143, reason="was stopped by SIGTERM")
    assert state.incidents[-1].why == "requeued by a person"


def test_exception_followed_by_commit_is_not_blamed_for_later_group_loss() -> None:
    state = training_state()
    add_event(state, 111.0, "exception", 1, text="RuntimeError: connection reset")
    add_commits(state, 125.0, 20, 0, 1)
    add_quorum(state, 130.0, 0, step=21)
    assert state.incidents[0].why == "unknown"


def test_incident_is_recorded_if_new_attempt_joins_before_old_one_leaves_quorum() -> None:
    state = training_state()
    add_event(state, 112.0, "exit", 1, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_event(state, 112.1, "launch", 1, attempt=2, host="w1")
    add_quorum(state, 113.5, 0, "1b", step=20)
    add_commits(state, 115.0, 20, 0, 1)
    (incident,) = state.incidents
    assert (incident.first_symptom_at, incident.detected_at, incident.recovered_at) == (112.0, 113.5, 115.0)


def test_finding_about_duplicate_group_in_quorum_clears_when_old_attempt_exits() -> None:
    state = training_state()
    add_quorum(state, 111.0, 0, "1b", 1, step=20)
    assert state.quorum.duplicate_members == {1}
    assert "second_copy" in [finding.kind for finding in diagnose(Snapshot(state=state, now=112.0))]
    add_event(state, 111.5, "exit", 1, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    assert diagnose(Snapshot(state=state, now=112.0)) == []


def test_full_restart_without_checkpoint_is_reported_as_started_over() -> None:
    assert "STARTED OVER" in add_commits(state_after_full_restart(), 131.0, 0, 0, 1)


def test_recovery_is_reported_at_first_commit_not_at_checkpoint_load() -> None:
    state = state_after_full_restart()
    assert add_event(state, 131.0, "steps", steps=[(0, 500), (1, 500)]) == ""
    assert "RECOVERED" in add_commits(state, 132.0, 500, 0, 1)


def test_group_state_is_waiting_until_all_groups_join_initial_quorum() -> None:
    state = RunState(2, 1000)
    add_quorum(state, 100.0, 0)
    assert state.groups[0].state is GroupState.WAITING
    assert "waiting for the other replica groups" in "".join(render_plain_text(Snapshot(state=state, now=110.0), []))
    add_quorum(state, 120.0, 0, 1)
    assert [group.state for group in state.groups.values()] == [GroupState.TRAINING] * 2


def state_after_scale_down() -> RunState:
    """Return a state in which the last two of four groups left after a resize."""
    state = training_state(4)
    add_event(state, 110.0, "resize", replicas=2)
    for replica in (2, 3):
        add_event(state, 111.0, "leave", replica, step=20)
    add_quorum(state, 112.0, 0, 1, step=20)
    add_event(state, 113.0, "exit", 2, attempt=1, code=0, reason="left")
    return state


def test_groups_that_leave_after_scale_down_cause_no_incident() -> None:
    state = state_after_scale_down()
    assert (state.incidents, state.size, state.groups[2].state) == ([], 2, GroupState.DONE)


def test_removed_group_rejoins_after_scale_up_without_incident() -> None:
    state = state_after_scale_down()
    add_event(state, 113.5, "slurm_cancelled", 2, host="w2")
    add_event(state, 114.0, "resize", replicas=3)
    add_event(state, 115.0, "launch", 2, attempt=2, host="w2")
    add_quorum(state, 116.0, 0, 1, "2b", step=25)
    add_commits(state, 117.0, 25, 0, 1, 2)
    assert (state.incidents, state.groups[2].state) == ([], GroupState.TRAINING)


def test_groups_that_exit_after_run_is_cancelled_cause_no_incident() -> None:
    state = training_state()
    add_event(state, 120.0, "cancel")
    for replica in (0, 1):
        add_event(state, 121.0, "exit", replica, attempt=1, code=143, reason="was stopped by SIGTERM")
    add_quorum(state, 122.0, 0, step=20)
    assert (state.incidents, state.finished) == ([], False)


def test_clean_exit_of_cancelled_run_does_not_count_as_reaching_last_step() -> None:
    """Not every trainer writes a leave event."""
    state = training_state()
    add_event(state, 120.0, "cancel")
    exit_fields = {"attempt": 1, "code": 0, "reason": "left: the run is cancelled", "cause": "CANCELLED"}
    assert add_event(state, 121.0, "exit", 0, **exit_fields).endswith("left at step 20")
    assert not state.reached_last_step


def test_script_without_torch_counts_as_recovered_once_it_reports_loss_metric() -> None:
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    for attempt in (1, 2):
        add_event(state, 100.0 * attempt, "launch", 0, attempt=attempt, host="w0", nodes=["w0"])
        notice = add_event(state, 100.0 * attempt + 9, "metrics", 0, attempt=attempt, step=0, loss=2.5, pid=7)
        assert state.groups[0].state is GroupState.TRAINING
        add_event(state, 100.0 * attempt + 50, "exit", 0, attempt=attempt, code=1, reason="x")
    assert notice == "replica 0 RECOVERED: trains again, 59.0 s after its loss (process crash: x)"


def test_group_that_leaves_for_requeue_opens_incident() -> None:
    state = training_state()
    add_event(state, 111.0, "leave", 1, step=20)
    add_quorum(state, 112.0, 0, step=20)
    add_event(state, 113.0, "exit", 1, attempt=1, code=75, reason="its time limit is near", next="requeued")
    assert [incident.why for incident in state.incidents] == ["time limit"]


def test_hang_incident_starts_at_last_commit() -> None:
    state = training_state()
    add_quorum(state, 140.0, 0, step=20, waited=QuorumWait(since=120.0, requested=[0]))
    (incident,) = state.incidents
    assert (incident.cause, incident.first_symptom_at) == (Cause.HANG, 110.0)


def test_handover_of_the_lighthouse_after_an_outage_is_no_second_outage() -> None:
    state = training_state()
    add_event(state, 150.0, "listening", last=149.0)
    add_commits(state, 150.5, 21, 0)
    add_event(state, 160.0, "listening", is_handover=True)
    assert [(each.opened_at, each.recovered_at) for each in state.incidents] == [(150.0, 150.5)]


def test_lighthouse_outage_duration_is_measured_from_its_last_activity_before_restart() -> None:
    state = training_state()
    add_event(state, 150.0, "listening", url="http://l:1", last=149.0)
    assert "the lighthouse recovered 1.5 s after its loss" in add_commits(state, 150.5, 21, 0)


@pytest.mark.parametrize(("has_task_failed", "cause"), [(True, Cause.CRASH), (False, Cause.LIGHTHOUSE_LOST)])
def test_lighthouse_restart_explains_a_missing_group_only_if_nothing_else_does(has_task_failed, cause) -> None:
    state = training_state()
    add_event(state, 150.0, "listening", last=150.0)
    if has_task_failed:
        add_event(state, 153.0, "action", 1, attempt=1, action="requeue", why="Slurm reports FAILED")
    add_quorum(state, 156.0, 0, step=20)
    assert state.unresolved_incident(1).cause is cause


def test_groups_lost_without_events_are_detected_from_slurm_requeue() -> None:
    """The nodes lost power, so Slurm's requeue is the first evidence."""
    state = training_state()
    for replica in (0, 1):
        add_event(state, 120.0, "queued", replica, reason="BeginTime")
    assert state.quorum.members == {}
    assert [incident.where for incident in state.incidents] == ["w0", "w1"]
    assert run_metrics.failure_metrics(state, 140.0)["participation"] == 0.5, "20 s with all groups, and 20 s with none"

    for replica in (0, 1):
        add_event(state, 141.0, "launch", replica, attempt=2, host="w2")
    add_quorum(state, 150.0, "0b", "1b")
    assert "RECOVERED" in add_commits(state, 151.0, 500, 0, 1)


def test_scale_down_closes_incident_of_removed_lost_group_without_recovery() -> None:
    state = state_after_crash()
    add_event(state, 120.0, "resize", replicas=1)
    assert state.unresolved_incident(1) is None
    assert run_metrics.failure_metrics(state, 130.0)["time_to_recover_s"] is None
    assert "removed after 8.0 s" in "".join(render_plain_text(Snapshot(state=state, now=130.0), []))


def test_groups_missing_after_scale_up_lower_participation_metric() -> None:
    state = training_state()
    add_event(state, 110.0, "resize", replicas=4)
    assert run_metrics.failure_metrics(state, 130.0)["participation"] == 0.6, (
        "10 s with all groups, and 20 s with half of them"
    )


def test_group_beyond_target_count_causes_no_incident_if_preempted_during_startup() -> None:
    state = training_state(1)
    add_event(state, 111.0, "launch", 1, attempt=1, host="w1")
    add_event(state, 112.0, "slurm_cancelled", 1, host="w1", due="PREEMPTION")
    add_event(state, 130.0, "launch", 1, attempt=2, host="w1")
    assert state.incidents == []


def test_group_beyond_target_count_does_not_count_as_finished_if_stopped_during_startup() -> None:
    state = training_state(1)
    add_event(state, 111.0, "launch", 1, attempt=1, host="w1")
    assert "left" in add_event(state, 112.0, "exit", 1, attempt=1, code=143, reason="was stopped by SIGTERM")
    add_event(state, 120.0, "exit", 0, attempt=1, code=1, reason="x", next="given up")
    assert not state.reached_last_step

    add_event(state, 130.0, "resize", replicas=2)
    assert state.get_or_add_group(1).state is GroupState.PENDING, "the group is now a regular group"


def test_status_line_counts_group_beyond_target_count_separately() -> None:
    state = training_state(2)
    add_quorum(state, 111.0, 0, 1, 2)
    status_line = render_plain_text(Snapshot(state=state, now=112.0), [])[1]
    assert "2 of 2 replica groups, and 1 more" in status_line


def test_last_commit_time_ignores_step_numbers_reported_by_lighthouse() -> None:
    """The lighthouse sees only the step for which a group requests the next quorum."""
    state = training_state(2)
    add_event(state, 112.0, "steps", steps=[[0, 25]])
    assert state.get_or_add_group(0).latest_attempt.last_commit == 110.0
    add_commits(state, 123.0, 20, 0, 1)
    assert state.get_or_add_group(0).latest_attempt.commit_intervals[-1] == (110.0, 123.0, 0)


def test_semi_sync_local_steps_do_not_count_as_pause_between_commits() -> None:
    state = with_manifest(training_state(2), sync_every=100)
    add_event(state, 400.0, "progress", 0, titan_step=2099)
    add_commits(state, 403.0, 20, 0, 1)
    assert state.get_or_add_group(0).latest_attempt.commit_intervals[-1] == (400.0, 403.0, 0)


def test_gpu_throttle_reason_clears_only_after_ten_minutes_without_throttling() -> None:
    state = training_state()
    for t, slowed in (111.0, ["heat"]), (126.0, []), (141.0, ["heat"]), (700.0, []):
        add_event(state, t, "gpu", 1, host="w1", gpu=3, slowed=slowed)
        assert state.get_or_add_group(1).latest_attempt.throttle_reasons == {("w1", 3): ["heat"]}
    add_event(state, 742.0, "gpu", 1, host="w1", gpu=3, slowed=[])
    assert state.get_or_add_group(1).latest_attempt.throttle_reasons == {}


def test_status_shows_validation_as_busy_until_next_commit() -> None:
    state = training_state(2)
    add_event(state, 111.0, "busy", 0, what="validation")
    snapshot = Snapshot(state=state, now=130.0)
    assert "busy: validation" in render_plain_text(snapshot, [])[1]

    add_commits(state, 131.0, 20, 0)
    assert "busy" not in render_plain_text(snapshot, [])[1]


def test_event_log_line_is_colored_and_wraps_with_indent() -> None:
    text = io.StringIO()
    console = Console(file=text, width=40, color_system="standard", force_terminal=True)
    console.print(render_log_line("12:00:01  quorum 2 at step 7: 1 of 2 replica groups; replica 1 LOST"))
    first, second = text.getvalue().splitlines()[:2]
    assert "12:00:01" in first
    assert second.startswith("\x1b[2m" + " " * 10)
    assert "\x1b[1;31mLOST" in text.getvalue()


def test_rollback_notice_names_checkpoint_step_and_number_of_repeated_steps() -> None:
    state = training_state()
    for replica in 0, 1:
        add_event(state, 111.0, "exit", replica, attempt=1, code=1, reason="crashed")
    add_event(state, 120.0, "launch", 0, attempt=2, host="w0")
    add_quorum(state, 130.0, "0b")
    assert add_event(state, 131.0, "loaded", 0, step=15) == "replica 0 resumed from the checkpoint of step 15"
    assert "ROLLED BACK to the checkpoint of step 15: 5 steps are repeated" in add_commits(state, 132.0, 15, 0)


def test_lighthouse_outage_with_unknown_start_is_reported_with_unknown_duration() -> None:
    state = training_state()
    add_event(state, 350.0, "listening", last=350.0)
    assert add_commits(state, 350.3, 20, 0) == "the lighthouse recovered after an unknown time"
    assert state.unknown_fields(state.incidents[0]) == {"first_sign"}


def test_slurm_requeue_notice_is_not_repeated_after_late_exit_event() -> None:
    state = training_state()
    assert "requeued by Slurm" in add_event(state, 111.0, "queued", 1, reason="BeginTime")
    add_event(state, 112.0, "exit", 1, attempt=1, code=1, reason="was stopped by SIGTERM")
    assert not add_event(state, 113.0, "queued", 1, reason="BeginTime")


def test_group_that_leaves_downed_node_is_reported_as_lost_even_before_its_exit_event() -> None:
    state = training_state()
    add_event(state, 130.0, "slurm_cancelled", 1, host="w1", due="NODE FAILURE")
    add_event(state, 130.3, "leave", 1, attempt=1, step=21)
    assert "replica 1 LOST" in add_quorum(state, 130.4, 0, step=21)
    add_event(state, 131.0, "exit", 1, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert [(incident.why, incident.detected_at) for incident in state.incidents] == [("node down", 130.4)]


@pytest.mark.parametrize("order", list(itertools.permutations(["queued", "slurm_cancelled", "leave"])), ids="-".join)
def test_group_that_leaves_downed_node_is_reported_as_lost_in_any_order_of_events(order: tuple[str, ...]) -> None:
    fields = {
        "queued": {"reason": "BeginTime"},
        "slurm_cancelled": {"host": "w1", "due": "NODE FAILURE"},
        "leave": {"attempt": 1, "step": 21},
    }
    state = training_state()
    for t, kind in enumerate(order, 130):
        add_event(state, t, kind, 1, **fields[kind])
    assert "replica 1 LOST" in add_quorum(state, 133.0, 0, step=21)
    assert [(incident.why, incident.detected_at) for incident in state.incidents] == [("node down", 133.0)]


def test_preemption_of_an_extra_group_on_an_idle_node_is_not_an_incident() -> None:
    state = training_state()
    add_event(state, 110.0, "launch", 2, attempt=1, host="w2", nodes=["w2"])
    add_quorum(state, 120.0, 0, 1, 2, step=20)

    add_event(state, 130.0, "slurm_cancelled", 2, host="w2", due="PREEMPTION")
    add_event(state, 130.3, "leave", 2, attempt=1, step=21)
    assert "replica 2 left" in add_quorum(state, 130.4, 0, 1, step=21)
    add_event(state, 131.0, "exit", 2, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert not state.incidents


def test_planned_node_move_has_detection_time_if_new_quorum_precedes_exit_event() -> None:
    state = training_state()
    add_event(state, 130.3, "leave", 1, attempt=1, step=21)
    assert "replica 1 left" in add_quorum(state, 130.4, 0, step=21)
    add_event(state, 131.0, "exit", 1, attempt=1, code=1, reason="moved", cause="MOVED", next="requeued")
    assert [(incident.is_planned, incident.detected_at) for incident in state.incidents] == [(True, 130.4)]


def test_heal_progress_notice_names_group_and_percentage() -> None:
    notice = add_event(training_state(), 200.0, "healing", 1, rank=0, part=0.5)
    assert notice == "all groups are waiting for replica 1 to heal, which is 50% complete"
