"""What a run needs from its guardian: only what can be seen."""

from __future__ import annotations

from dataclasses import replace

import pytest

from launcher.lighthouse.log_parser import QuorumWait
from launcher.monitor.state.late_groups import (
    FIRST_STEP_TIMEOUT_SECONDS,
    GROUP_START_TIMEOUT_SECONDS,
    PROGRESS_TIMEOUT_SECONDS,
)
from launcher.monitor.state.requeues import MAX_REQUEUES
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.recovery.guardian_rules import REQUEUE_HELD_REASON, required_actions
from launcher.recovery.replacements import STUCK_TASK_TIMEOUT_SECONDS
from launcher.slurm import LAUNCH_FAILED_REASONS
from tests.support.events import (
    REQUEUED_TASK,
    add_commits,
    add_event,
    add_quorum,
    add_quorum_wait,
    array_task,
    slurm_nodes,
    state_after_sigterm,
    training_state,
    with_manifest,
)
from tests.support.guardian_decisions import guardian_actions, slurm_time, state_with_silent_group

#: The default all-reduce timeout, and how long a group may be silent after it has dropped out of the quorum.
ALL_REDUCE_SECONDS = RunState(2).manifest.collective_seconds
DROPPED_OUT_SECONDS = ALL_REDUCE_SECONDS + PROGRESS_TIMEOUT_SECONDS
RUNS = array_task(0, "RUNNING"), array_task(1, "RUNNING")


def test_a_healthy_run_needs_nothing() -> None:
    assert guardian_actions(training_state(), 5000.0, *RUNS) == []


# -- a task that waits -----------------------------------------------------------------------


def test_slurms_delay_is_cut_once_the_old_copy_has_ended() -> None:
    assert guardian_actions(state_after_sigterm(), 113.0, REQUEUED_TASK) == [], (
        "its node may still end it, and the new one with it"
    )
    assert guardian_actions(state_after_sigterm(), 116.0, REQUEUED_TASK) == [("start_now", 1)]


def test_a_copy_whose_node_is_down_is_not_waited_for() -> None:
    assert guardian_actions(state_after_sigterm(), 113.0, REQUEUED_TASK, nodes=slurm_nodes(3, w1="down")) == [
        ("start_now", 1)
    ]


def test_a_copy_that_has_left_by_itself_is_not_waited_for() -> None:
    assert guardian_actions(state_after_sigterm("its time limit is near"), 113.0, REQUEUED_TASK) == [("start_now", 1)]


def test_a_silent_copy_gets_longer_to_end() -> None:
    assert guardian_actions(state_with_silent_group(), 140.0, REQUEUED_TASK) == []
    assert guardian_actions(state_with_silent_group(), 150.0, REQUEUED_TASK) == [("start_now", 1)]


def test_a_time_that_a_person_has_chosen_stays() -> None:
    assert guardian_actions(state_after_sigterm(), 116.0, replace(REQUEUED_TASK, start=slurm_time(116.0 + 3600))) == []


def test_a_task_that_a_person_holds_stays_held() -> None:
    assert guardian_actions(state_after_sigterm(), 116.0, array_task(1, "PENDING", "JobHeldUser")) == []


def test_the_first_start_waits_as_slurm_wants() -> None:
    assert guardian_actions(RunState(2), 116.0, REQUEUED_TASK) == []


def test_a_task_that_a_node_refused_is_released() -> None:
    assert guardian_actions(state_after_sigterm(), 112.5, array_task(1, "PENDING", LAUNCH_FAILED_REASONS[0])) == [
        ("release", 1)
    ]


def test_a_task_that_slurm_holds_because_it_has_failed_is_released() -> None:
    """Slurm does so with one that was to start again with priority."""
    held = array_task(1, "PENDING", REQUEUE_HELD_REASON)

    def command(state: RunState) -> RunState:
        return with_manifest(state, script="torchrun", python="python")

    assert guardian_actions(command(state_with_silent_group()), 112.5, held) == [("release", 1)], (
        "its launcher was killed"
    )
    assert guardian_actions(command(state_after_sigterm(next="requeued")), 112.5, held) == [("release", 1)], (
        "its requeue request failed"
    )
    assert guardian_actions(command(state_after_sigterm()), 112.5, held) == [], (
        "a person has held it, and so stopped it"
    )
    assert guardian_actions(command(state_with_silent_group()), 112.5, held, nodes=slurm_nodes(3, w1="down*")) == [], (
        "a person held it on a dead node"
    )
    assert guardian_actions(command(state_after_sigterm(next="given up")), 112.5, held) == []
    assert guardian_actions(state_after_sigterm(next="requeued"), 112.5, held) == [], (
        "a replica group has no expedited requeue"
    )


@pytest.mark.parametrize("reason", ["launch failure limit exceeded requeued held", "JobHoldMaxRequeue"])
def test_a_task_that_only_an_administrator_can_release_is_replaced(reason: str) -> None:
    assert guardian_actions(state_after_sigterm(), 112.5, array_task(1, "PENDING", reason)) == [("renew", 1)]


# -- a task that has failed ------------------------------------------------------------------


def test_a_task_whose_launcher_was_killed_is_requeued() -> None:
    assert guardian_actions(training_state(), 112.0, array_task(1, "FAILED")) == [("requeue", 1)]


def test_a_launcher_that_is_always_killed_in_the_same_step_is_not_requeued_for_ever() -> None:
    """Steps that are trained again after a checkpoint are no progress."""
    state = training_state()
    for number in range(MAX_REQUEUES):
        t = 112.0 + 10 * number
        add_event(state, t, "action", 1, attempt=number + 1, action="requeue", why="x")
        add_event(state, t + 1, "launch", 1, attempt=number + 2, host="w1")
        add_quorum(state, t + 2, 0, 1, step=18)
        add_commits(state, t + 3, 18, 0, 1)
    assert guardian_actions(state, 300.0, array_task(1, "FAILED")) == []

    add_commits(state, 301.0, 20, 0, 1)
    assert guardian_actions(state, 302.0, array_task(1, "FAILED")) == [("requeue", 1)]


def test_a_preempted_task_is_requeued() -> None:
    """With PreemptMode=CANCEL, Slurm does not do it."""
    assert guardian_actions(state_after_sigterm(), 112.0, array_task(1, "PREEMPTED")) == [("requeue", 1)]


def on_idle_node() -> RunState:
    """Group 1 trains on a node that nobody else needs."""
    state = training_state(1)
    add_event(state, 105.0, "launch", 1, attempt=1, host="w1")
    add_quorum(state, 111.0, 0, 1, step=20)
    add_commits(state, 112.0, 20, 0, 1)
    return state


def test_a_group_on_an_idle_node_comes_back_too() -> None:
    assert guardian_actions(on_idle_node(), 113.0, array_task(1, "OUT_OF_MEMORY")) == [("requeue", 1)], (
        "its launcher was killed"
    )

    state = on_idle_node()
    add_event(state, 113.0, "leave", 1, attempt=1, step=21)
    add_event(state, 114.0, "exit", 1, attempt=1, code=75, reason="its time limit is near", next="requeued")
    add_quorum(state, 115.0, 0, step=21)
    assert state.incidents == []
    assert guardian_actions(state, 116.0, array_task(1, "FAILED")) == [("requeue", 1)], (
        "its launcher could not reach Slurm"
    )


@pytest.mark.parametrize("state", [training_state(), on_idle_node()])
def test_a_group_that_was_given_up_stays_away(state: RunState) -> None:
    add_event(state, 113.0, "exit", 1, attempt=1, code=1, reason="x", next="given up")
    assert guardian_actions(state, 114.0, array_task(1, "FAILED")) == []


def test_a_group_that_was_removed_stays_away() -> None:
    """Its task had failed before."""
    state = state_after_sigterm()
    add_event(state, 113.0, "resize", replicas=1)
    assert guardian_actions(state, 114.0, array_task(1, "FAILED")) == []


def test_a_group_that_was_told_to_leave_comes_back_though_its_launcher_was_killed_then() -> None:
    state = training_state()
    add_event(state, 111.0, "leave", 1, attempt=1, step=20)
    assert guardian_actions(state, 112.0, array_task(1, "FAILED")) == [("requeue", 1)]


def test_a_task_that_a_person_has_cancelled_stays_away() -> None:
    assert guardian_actions(state_after_sigterm(), 112.0, array_task(1, "CANCELLED")) == []


def test_a_run_that_never_started_is_left_to_its_user() -> None:
    assert guardian_actions(RunState(2), 112.0, array_task(1, "FAILED")) == []


def test_a_short_time_limit_would_only_come_again() -> None:
    assert guardian_actions(state_after_sigterm(), 112.0, array_task(1, "TIMEOUT")) == []


def test_a_long_task_that_got_no_signal_before_its_time_limit_is_requeued() -> None:
    state = training_state()
    add_event(state, 2000.0, "exit", 1, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert guardian_actions(state, 2001.0, array_task(1, "TIMEOUT")) == [("requeue", 1)]


def test_what_slurm_said_before_the_last_start_is_out_of_date() -> None:
    state = training_state()
    add_event(state, 113.0, "launch", 1, attempt=2, host="w1")
    assert guardian_actions(state, 112.0, array_task(1, "FAILED")) == []


# -- a group that says nothing ---------------------------------------------------------------


def test_a_silent_group_is_restarted() -> None:
    assert ("restart", 1) not in guardian_actions(state_with_silent_group(), 111.0 + DROPPED_OUT_SECONDS, RUNS[1])
    assert guardian_actions(state_with_silent_group(), 113.0 + DROPPED_OUT_SECONDS, RUNS[1]) == [("restart", 1)]


def test_a_group_that_is_left_behind_in_its_first_step_may_finish_it() -> None:
    """It reads its text from a slow disk, for example, and the others have gone on without it."""
    state = RunState(3, 1000)
    for replica in range(3):
        add_event(state, 90.0, "launch", replica, attempt=1, host=f"w{replica}")
    add_quorum(state, 100.0, 0, 1, 2)
    add_quorum(state, 200.0, 0, 2)
    assert guardian_actions(state, 200.0 + ALL_REDUCE_SECONDS + FIRST_STEP_TIMEOUT_SECONDS, RUNS[1]) == []
    assert guardian_actions(state, 201.0 + ALL_REDUCE_SECONDS + FIRST_STEP_TIMEOUT_SECONDS, RUNS[1]) == [("restart", 1)]


def test_a_group_that_has_started_again_may_finish_its_first_step_too() -> None:
    """A script of the user's own compiles at each start, and does not tell of it."""
    state = training_state()
    add_event(state, 111.0, "launch", 1, attempt=2, host="w1")
    add_quorum(state, 120.0, 0, "1b", step=20)
    add_quorum(state, 180.0, 0, step=21)
    assert guardian_actions(state, 180.0 + ALL_REDUCE_SECONDS + FIRST_STEP_TIMEOUT_SECONDS, RUNS[1]) == []
    assert guardian_actions(state, 181.0 + ALL_REDUCE_SECONDS + FIRST_STEP_TIMEOUT_SECONDS, RUNS[1]) == [("restart", 1)]


def test_a_group_whose_node_is_silent_too_cannot_be_told_to_restart() -> None:
    assert (
        guardian_actions(
            state_with_silent_group(), 113.0 + DROPPED_OUT_SECONDS, RUNS[1], nodes=slurm_nodes(3, w1="mix*")
        )
        == []
    )


def test_a_group_may_have_spoken_in_a_log_that_cannot_be_read() -> None:
    assert (
        guardian_actions(state_with_silent_group(), 113.0 + DROPPED_OUT_SECONDS, RUNS[1], read_errors={"a log": "gone"})
        == []
    )


def test_a_group_that_its_launcher_restarts_is_left_alone() -> None:
    assert guardian_actions(state_after_sigterm(), 113.0 + DROPPED_OUT_SECONDS, RUNS[1]) == []


def test_a_task_that_slurm_has_lost_is_requeued() -> None:
    """Slurm says that it runs, and nothing of it does."""
    assert guardian_actions(state_after_sigterm(), 112.0 + STUCK_TASK_TIMEOUT_SECONDS, RUNS[1]) == [("requeue", 1)]


def test_a_node_may_take_long_until_a_task_begins() -> None:
    """Slurm says that the task runs while its Prolog does."""
    has_begun = replace(RUNS[1], start=slurm_time(120.0))
    assert guardian_actions(state_after_sigterm(), 120.0 + GROUP_START_TIMEOUT_SECONDS, has_begun) == []
    assert guardian_actions(state_after_sigterm(), 121.0 + GROUP_START_TIMEOUT_SECONDS, has_begun) == [("requeue", 1)]


def test_without_a_lighthouse_no_group_is_taken_for_hung() -> None:
    """None of them can get a quorum."""
    waiting = QuorumWait(since=110.0, requested=[0])
    away = ClusterStatus(150.0, RUNS, slurm_nodes(3), lighthouse_error="Connection refused")
    seen = Snapshot(state=add_quorum_wait(training_state(), 110.0, 0), now=150.0, slurm=away)
    assert [*required_actions(seen)] == []
    assert guardian_actions(training_state(), 150.0, *RUNS, waiting=waiting) == [("restart", 1)]


def test_a_group_that_hangs_is_restarted_also_while_slurm_does_not_answer() -> None:
    """Its launcher does that. But a lighthouse that is away may be the reason why all wait."""
    seen = Snapshot(
        state=add_quorum_wait(training_state(), 110.0, 0),
        now=150.0,
        slurm=ClusterStatus(150.0, problem="timeout"),
        read_errors={"Slurm": "timeout"},
    )
    assert [(action.kind, action.replica) for action in required_actions(seen)] == [("restart", 1)]
    assert [*required_actions(replace(seen, slurm=seen.slurm._replace(lighthouse_error="Connection refused")))] == []
    assert [*required_actions(replace(seen, read_errors={"a log": "gone"}))] == []


#: The others wait for group 1.
MISSES_1 = QuorumWait(since=110.0, requested=[0])


def told_to_restart(*times: float) -> RunState:
    """Group 1 hangs, and its launcher was told at these times to restart it."""
    state = training_state()
    for t in times:
        add_event(state, t, "action", 1, attempt=1, action="restart", why="hung: x")
    return state


def test_slurm_ends_a_hung_group_whose_launcher_does_not_obey() -> None:
    """Its node has lost the shared disk, for example, and the order is a file there."""
    on_node = replace(RUNS[1], node="w[1-2]")
    state = told_to_restart(120.0, 180.0, 400.0)
    assert guardian_actions(state, 120.0 + STUCK_TASK_TIMEOUT_SECONDS, on_node, waiting=MISSES_1) == [("restart", 1)], (
        "it may be slow to end"
    )

    late = 121.0 + STUCK_TASK_TIMEOUT_SECONDS
    (action,) = required_actions(
        Snapshot(state=add_quorum_wait(state, 110.0, 0), now=late, slurm=ClusterStatus(late, [on_node]))
    )
    assert (action.kind, action.exclude) == ("requeue", ["w1"])
    assert guardian_actions(state, late, waiting=MISSES_1) == [("restart", 1)], "Slurm does not answer"
    assert guardian_actions(state, late, RUNS[1], waiting=MISSES_1) == [("restart", 1)], "a run without Slurm"

    state.groups[1].latest_attempt.action_times["requeue"] = late
    assert guardian_actions(state, late - 1, on_node, waiting=MISSES_1) == [], "Slurm is about to end it"
    assert guardian_actions(state, late + 9, on_node, waiting=MISSES_1) == [("restart", 1)], "Slurm has refused"


def test_slurm_ends_the_next_such_group_when_the_one_before_is_back() -> None:
    """The disk may be away for all nodes. Then none of them could start again."""
    state = training_state(3)
    for t, replica in ((120.0, 2), (120.1, 1)):
        add_event(state, t, "action", replica, attempt=1, action="restart", why="hung: x")
    tasks = [replace(array_task(replica, "RUNNING"), node=f"w{replica}") for replica in range(3)]

    def ends(now: float, *waiting: int) -> list[tuple[str, int]]:
        return guardian_actions(state, now, *tasks, waiting=QuorumWait(since=110.0, requested=[*waiting]))

    assert ends(500.0, 0) == [("restart", 1), ("requeue", 2)]
    add_event(state, 500.0, "action", 2, attempt=1, action="requeue", why="hung: x", exclude=["w2"], cause="HANG")
    add_event(state, 510.0, "queued", 2, reason="BeginTime")
    add_event(state, 520.0, "launch", 2, attempt=2, host="w3")
    assert ends(530.0, 0) == [("restart", 1)]
    assert ends(540.0, 0, 2) == [("requeue", 1)]


def test_a_group_that_waits_for_a_free_node_does_not_keep_slurm_from_ending_another_one() -> None:
    """It did not obey either: its node had lost power. Slurm has noticed that, and may have no other node for days."""
    state = training_state(3)
    for t, replica in ((120.0, 2), (4000.0, 1)):
        add_event(state, t, "action", replica, attempt=1, action="restart", why="hung: x")
    add_event(state, 400.0, "queued", 2, reason="Resources")

    tasks = [replace(array_task(replica, "RUNNING"), node=f"w{replica}") for replica in (0, 1)]
    tasks.append(array_task(2, "PENDING", "Resources"))
    assert ("requeue", 1) in guardian_actions(state, 4500.0, *tasks, waiting=QuorumWait(since=3990.0, requested=[0]))


@pytest.mark.parametrize(
    ("left", "began", "follows"),
    [
        ("w[0,2]", 80.0, []),
        ("w[1-2]", 80.0, [("requeue", 0)]),
        ("w[1-2]", 110.0, []),  # it has been requeued, and its launcher is about to start
    ],
)
def test_a_task_without_the_node_of_its_launcher_is_requeued(
    left: str, began: float, follows: list[tuple[str, int]]
) -> None:
    task = replace(array_task(0, "RUNNING", start=slurm_time(began)), node=left)
    command = training_state(size=1, nodes=["w0", "w1", "w2"])
    assert guardian_actions(command, 111.0, task, nodes=slurm_nodes(3, w0="down*")) == follows


def test_a_silent_group_whose_launcher_does_not_obey_is_requeued_too() -> None:
    state = told_to_restart(120.0)
    add_quorum(state, 125.0, 0, step=20)
    on_node = replace(RUNS[1], node="w1")
    assert guardian_actions(state, 119.0 + STUCK_TASK_TIMEOUT_SECONDS, on_node) == [("probe", 1), ("restart", 1)]
    assert guardian_actions(state, 121.0 + STUCK_TASK_TIMEOUT_SECONDS, on_node) == [("probe", 1), ("requeue", 1)]


def test_a_group_that_has_trained_since_is_first_told_again() -> None:
    state = told_to_restart(120.0)
    add_commits(state, 130.0, 20, 0, 1)
    add_event(state, 500.0, "action", 1, attempt=1, action="restart", why="hung: y")
    assert guardian_actions(state, 510.0, replace(RUNS[1], node="w1"), waiting=MISSES_1) == [("restart", 1)]


def test_such_a_loss_is_a_hang_and_no_requeue_by_a_person() -> None:
    state = told_to_restart(120.0)
    add_event(state, 421.0, "action", 1, attempt=1, action="requeue", why="hung: x", exclude=["w1"], cause="HANG")
    add_event(state, 422.0, "slurm_cancelled", 1, due="JOB REQUEUE")
    add_event(state, 430.0, "queued", 1, reason="BeginTime")
    assert [incident.why for incident in state.incidents] == ["hang: x"]


def test_the_last_group_has_time_to_compute_the_whole_step() -> None:
    state = training_state(8, step_seconds=2.0)
    add_quorum(state, 112.0, 0, step=5)
    add_commits(state, 128.0, 5, 0)
    waiting = QuorumWait(since=129.0, requested=[1, 2, 3, 4, 5, 6, 7])
    assert guardian_actions(state, 144.0, waiting=waiting) == []
    assert guardian_actions(state, 250.0, waiting=waiting) == [("restart", 0)]


def test_a_group_that_heals_is_not_restarted() -> None:
    """Also when the others could not wait for it, and went on without it."""
    state = training_state()
    add_event(state, 111.0, "busy", 1, what="heal", seconds=660.0)
    add_quorum(state, 112.0, 0, step=20)
    assert guardian_actions(state, 111.0 + 660, RUNS[1]) == []
    assert guardian_actions(state, 111.0 + 661 + DROPPED_OUT_SECONDS, RUNS[1]) == [("restart", 1)]


def test_a_group_that_starts_may_load_a_large_checkpoint() -> None:
    state = state_with_silent_group()
    add_event(state, 800.0, "launch", 1, attempt=2, host="w1")
    late = 800.0 + GROUP_START_TIMEOUT_SECONDS + 1
    assert guardian_actions(state, late, RUNS[1]) == [("restart", 1)]
    add_event(state, 830.0, "busy", 1, what="checkpoint")
    assert guardian_actions(state, late, RUNS[1]) == []


def test_a_script_that_trains_without_torchft_is_not_taken_for_stuck() -> None:
    state = with_manifest(RunState(1), script="my_train.py")
    add_event(state, 100.0, "launch", 0, attempt=1, host="w1")
    late = 100.0 + GROUP_START_TIMEOUT_SECONDS + 1
    assert guardian_actions(state, late, RUNS[0]) == []
    with_manifest(state, script="")
    assert guardian_actions(state, late, RUNS[0]) == [("restart", 0)]


def test_a_group_that_writes_the_last_checkpoint_is_not_restarted() -> None:
    state = training_state(3)
    state.last_step = 20
    add_event(state, 111.0, "exit", 1, attempt=1, code=0, reason="finished")
    add_quorum(state, 130.0, "2b")
    assert guardian_actions(state, 160.0, array_task(0, "RUNNING"), array_task(2, "RUNNING")) == []


# -- a group that must leave its node --------------------------------------------------------


def test_one_group_after_the_other_moves_away_from_drained_nodes() -> None:
    drained = slurm_nodes(3, w0="drng", w1="alloc$")
    state = training_state()
    assert guardian_actions(state, 111.0, *RUNS, nodes=drained) == [("move", 0)]
    add_event(state, 111.0, "action", 0, attempt=1, action="move", why="x")
    assert guardian_actions(state, 111.5, *RUNS, nodes=drained) == [("move", 0)], "the same one, until it has left"


def test_the_last_group_stays_on_a_drained_node() -> None:
    """The others heal from it."""
    state = training_state()
    add_event(state, 112.0, "exit", 0, attempt=1, code=75, reason="it moves to another node", next="requeued")
    add_quorum(state, 112.5, 1, step=20)
    waits_for_node = array_task(0, "PENDING", "Resources")
    assert guardian_actions(state, 113.0, waits_for_node, RUNS[1], nodes=slurm_nodes(3, w0="drng", w1="drng")) == []


def test_a_run_in_a_reservation_for_maintenance_leaves_only_drained_nodes() -> None:
    reserved = [replace(task, uses_reservation=True) for task in RUNS]
    assert guardian_actions(training_state(), 111.0, *reserved, nodes=slurm_nodes(3, w0="alloc$", w1="alloc$")) == []
    assert guardian_actions(training_state(), 111.0, *reserved, nodes=slurm_nodes(3, w0="alloc$", w1="drng$")) == [
        ("move", 1)
    ]


def test_a_group_leaves_a_node_that_a_person_wants_back() -> None:
    state = training_state()
    add_event(state, 111.0, "move", nodes=["w1"])
    assert guardian_actions(state, 112.0, *RUNS) == [("move", 1)]


def test_a_group_that_waits_for_an_idle_node_keeps_no_other_from_moving() -> None:
    """It lets all others go first."""
    state = training_state()
    add_event(state, 111.0, "move", nodes=["w1"])
    assert guardian_actions(state, 112.0, *RUNS, array_task(2, "PENDING", "Priority")) == [("move", 1)]


def test_a_group_stays_on_such_a_node_if_there_was_no_other_one() -> None:
    state = training_state()
    add_event(state, 111.0, "move", nodes=["w1"])
    add_event(state, 113.0, "launch", 1, attempt=2, host="w1")
    add_quorum(state, 114.0, 0, "1b", step=20)
    add_commits(state, 115.0, 20, 0, 1)
    assert guardian_actions(state, 115.0, *RUNS) == []


def test_a_crash_does_not_cancel_a_move() -> None:
    """Its launcher has started the group again on the same node."""
    state = training_state()
    add_event(state, 111.0, "move", nodes=["w1"])
    add_event(state, 112.0, "exit", 1, attempt=1, code=1, reason="x", next="restarted in place")
    add_event(state, 113.0, "launch", 1, attempt=2, host="w1")
    add_quorum(state, 114.0, 0, "1b", step=20)
    add_commits(state, 115.0, 20, 0, 1)
    assert guardian_actions(state, 116.0, *RUNS) == [("move", 1)]


@pytest.mark.parametrize(("xid", "follows"), [(31, []), (63, []), (92, []), (64, [("move", 0)])])
def test_a_group_leaves_a_gpu_whose_memory_begins_to_fail(xid: int, follows: list[tuple[str, int]]) -> None:
    state = training_state()
    add_event(state, 116.0, "xid", 0, attempt=1, host="w0", gpu=3, xid=xid)
    assert guardian_actions(state, 117.0, *RUNS) == follows


def test_a_group_that_is_gone_does_not_keep_others_from_moving() -> None:
    state = training_state(3)
    add_event(state, 111.0, "exit", 2, attempt=1, code=143, reason="was stopped by SIGTERM")
    add_quorum(state, 112.0, 0, 1, step=20)
    assert guardian_actions(state, 113.0, *RUNS, array_task(2, "CANCELLED"), nodes=slurm_nodes(4, w1="drng")) == [
        ("move", 1)
    ]


def test_while_one_waits_for_a_node_others_leave_only_drained_nodes() -> None:
    state = training_state(3)
    add_event(state, 111.0, "move", nodes=["w0", "w1", "w2"])
    add_event(state, 112.0, "exit", 0, attempt=1, code=75, reason="it moves to another node", next="requeued")
    add_quorum(state, 112.5, 1, 2, step=20)
    jobs = array_task(0, "PENDING", "Priority"), array_task(1, "RUNNING"), array_task(2, "RUNNING")
    assert guardian_actions(state, 113.0, *jobs) == []
    assert guardian_actions(state, 113.0, *jobs, nodes=slurm_nodes(4, w1="drng")) == [("move", 1)]
