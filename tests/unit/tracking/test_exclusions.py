"""Tests of which nodes a restarting group avoids, and of attributing group losses to nodes."""

from __future__ import annotations

from dataclasses import replace
from functools import partial

import pytest

from launcher.common.protocol.exit_causes import WRONG_RESULTS
from launcher.guardian.guardian_rules import required_actions
from launcher.slurm.slurm_records import Node
from launcher.tracking.exclusions import find_free_nodes, losses_by_node, nodes_to_avoid
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import (
    add_commits,
    add_event,
    add_quorum,
    array_task,
    slurm_nodes,
    state_after_sigterm,
    training_state,
    with_manifest,
)


def avoided(state: RunState, now: float, nodes: dict[str, Node], replica: int = 1) -> list[str]:
    snapshot = Snapshot(state=state, now=now, slurm=ClusterStatus(now, nodes=nodes))
    return nodes_to_avoid(snapshot, state.groups[replica])


def test_node_that_failed_health_check_is_excluded_for_its_group() -> None:
    assert avoided(state_after_sigterm("unfit node: the fan is off"), 116.0, slurm_nodes(3)) == ["w1"]


@pytest.mark.parametrize(("states", "expected"), [("alloc alloc degraded", []), ("degraded alloc idle", ["w1"])])
def test_degraded_node_keeps_its_group_but_is_no_spare(states: str, expected: list[str]) -> None:
    nodes = slurm_nodes(3)
    nodes = {name: replace(nodes[name], state=state) for name, state in zip(nodes, states.split(), strict=True)}
    assert avoided(state_after_sigterm("unfit node: the fan is off"), 116.0, nodes) == expected


def test_node_exclusions_leave_enough_nodes_for_run() -> None:
    """The group's most recent node has priority for exclusion."""
    state = state_after_sigterm("unfit node: the fan is off")
    state.nodes.avoid_after_failure("w9", 111.0)
    assert [avoided(state, 116.0, slurm_nodes(count)) for count in (4, 3, 2)] == [["w1", "w9"], ["w1"], []]


def test_node_exclusions_count_only_compatible_nodes_as_spares() -> None:
    """Nodes in another partition, or with fewer or different GPUs, cannot replace a node."""
    other_nodes = {
        "cpu": Node(name="cpu", state="idle", partitions=("cpu",)),
        "small": Node(name="small", state="idle", gpus=4, partitions=("main",)),
        "old": Node(name="old", state="idle", gpus=8, gpu_types=("a100",), partitions=("main",)),
    }
    assert avoided(state_after_sigterm("unfit node: the fan is off"), 116.0, slurm_nodes(2) | other_nodes) == []


@pytest.mark.parametrize(
    ("is_reserved", "free", "expected"), [(True, "idle", []), (True, "resv", ["w1"]), (False, "resv", [])]
)
def test_reserved_nodes_count_as_spares_only_for_run_in_reservation_which_can_use_no_others(
    is_reserved: bool, free: str, expected: list[str]
) -> None:
    state = state_after_sigterm("unfit node: the fan is off")
    task = replace(array_task(0, "RUNNING"), uses_reservation=is_reserved)
    snapshot = Snapshot(state=state, now=116.0, slurm=ClusterStatus(116.0, [task], slurm_nodes(3, w2=free)))
    assert nodes_to_avoid(snapshot, state.groups[1]) == expected


def test_unhealthy_node_is_still_excluded_if_another_group_runs_in_different_partition() -> None:
    state = state_after_sigterm("unfit node: the fan is off")
    add_event(state, 113.0, "launch", 2, attempt=1, host="idle")
    other_nodes = {"idle": Node(name="idle", state="alloc", gpus=8, partitions=("preemptible",))}
    assert avoided(state, 116.0, slurm_nodes(3) | other_nodes) == ["w1"]


def test_unhealthy_node_shared_by_all_groups_is_excluded_if_one_spare_node_exists() -> None:
    state = training_state(4, nodes=["w0"])
    with_manifest(state, method="ddp")
    add_event(state, 111.0, "exit", 3, attempt=1, code=1, reason="unfit node: GPU 3", next="requeued")
    assert avoided(state, 116.0, slurm_nodes(2), replica=3) == ["w0"]


def test_guardian_lifts_node_exclusion_of_pending_task_if_no_spare_node_exists() -> None:
    state = state_after_sigterm("unfit node: the fan is off")
    add_event(state, 113.0, "action", 1, attempt=1, action="start_now", why="x", exclude=["w1"])
    pending_task = array_task(1, "PENDING", "Resources")
    (action,) = required_actions(
        Snapshot(state=state, now=116.0, slurm=ClusterStatus(116.0, [pending_task], slurm_nodes(2)))
    )
    assert (action.kind, action.exclude) == ("start_now", [])


@pytest.mark.parametrize(("drill", "expected"), [("", ["w1"]), ("kill a rank", [])])
def test_requeued_group_avoids_node_on_which_it_failed_unless_drill_caused_failure(
    drill: str, expected: list[str]
) -> None:
    """This also holds if no attempt reached a step, so that the failures form one incident."""
    state = training_state()
    if drill:
        add_event(state, 110.5, "drill", 1, does=drill)
    add_event(
        state, 111.0, "exit", 1, attempt=1, code=1, reason="rank 0 exited with code 1: CUDA error", next="requeued"
    )
    add_quorum(state, 112.0, 0, step=20)
    assert avoided(state, 116.0, slurm_nodes(4)) == expected


def test_requeued_single_group_run_of_user_script_avoids_node_on_which_it_failed() -> None:
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    add_event(state, 100.0, "launch", 0, attempt=1, host="w0", nodes=["w0"])
    add_event(
        state, 111.0, "exit", 0, attempt=1, code=1, reason="rank 0 exited with code 1: CUDA error", next="requeued"
    )
    assert avoided(state, 116.0, slurm_nodes(2), replica=0) == ["w0"]


def test_node_of_crashed_group_is_avoided_by_all_but_recorded_only_if_another_group_was_training() -> None:
    state = training_state()
    for replica in (0, 1):
        add_event(
            state,
            111.0,
            "exit",
            replica,
            attempt=1,
            code=1,
            reason="CUDA out of memory",
            cause="OUT_OF_MEMORY",
            next="requeued",
        )
    assert avoided(state, 116.0, slurm_nodes(4), replica=0) == ["w0", "w1"]
    assert [failure.node for failure in state.nodes.failures] == ["w0"], "group 1 still trained when group 0 failed"


def test_group_avoids_first_node_of_task_that_failed_before_launcher_started() -> None:
    """Only Slurm reports such a failure, which can happen in a group's first attempt."""
    state = RunState(3)
    for replica in (0, 1):
        add_event(state, 100.0, "launch", replica, attempt=1, host=f"w{replica}")
    add_quorum(state, 110.0, 0, 1)
    failed = replace(array_task(2, "FAILED"), node="w[2-3]")
    (action,) = required_actions(Snapshot(state=state, now=111.0, slurm=ClusterStatus(111.0, [failed], slurm_nodes(5))))
    assert (action.kind, action.exclude) == ("requeue", ["w2"])

    add_event(state, 111.5, "action", 2, attempt=0, action="requeue", why="x", exclude=["w2"])
    assert avoided(state, 113.0, slurm_nodes(5), replica=2) == ["w2"]


def test_moved_group_avoids_its_old_node_even_if_it_exits_long_after_move_request() -> None:
    state = training_state()
    add_event(state, 111.0, "move", nodes=["w1"])
    add_event(state, 2011.0, "exit", 1, attempt=1, code=75, reason="it moves to another node", next="requeued")
    add_quorum(state, 2012.0, 0, step=20)
    assert avoided(state, 2013.0, slurm_nodes(4)) == ["w1"]


# -- losses by node --------------------------------------------------------------------------


def test_group_loss_caused_by_drill_does_not_count_against_its_node() -> None:
    state = training_state()
    add_event(state, 111.0, "drill", 1, does="kill a rank")

    for number, suffix in enumerate("bcd"):
        t = 112.0 + 10 * number
        add_event(state, t, "exit", 1, attempt=number + 1, code=1, reason="rank 0 was killed by SIGKILL")
        add_event(state, t + 1, "launch", 1, attempt=number + 2, host="w1")
        add_quorum(state, t + 2, 0, f"1{suffix}", step=20 + number)
        add_commits(state, t + 3, 20 + number, 0, 1)

    assert [incident.is_drill for incident in state.incidents] == [True, False, False]
    assert losses_by_node(state, 150.0) == {"w1": 2}


def test_simultaneous_group_losses_on_one_node_count_once_against_that_node() -> None:
    state = training_state(4, nodes=["w0"])
    for replica in range(4):
        add_event(state, 111.0 + replica, "exit", replica, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    assert len(state.incidents) == 4
    assert losses_by_node(state, 120.0) == {"w0": 1}


def exclusions_after_waiting(state: RunState, seconds: float, reason: str = "Resources") -> list[str]:
    """Return what the task of the last group excludes after it has been pending since t=113."""
    replica = max(state.groups)
    task = replace(array_task(replica, "PENDING", reason), state_since=113.0)
    now = 113.0 + seconds
    actions = required_actions(Snapshot(state=state, now=now, slurm=ClusterStatus(now, [task], slurm_nodes(3))))
    return [node for action in actions for node in action.exclude]


@pytest.mark.parametrize(
    ("error", "reason", "seconds", "expected"),
    [
        ("", "Resources", 290, ["w1"]),
        ("", "Resources", 310, []),
        ("", "QOSMaxGRESPerUser", 310, ["w1"]),
        (WRONG_RESULTS, "Resources", 310, ["w1"]),
        (WRONG_RESULTS, "Resources", 86400, ["w1"]),
    ],
)
def test_waiting_group_retries_its_node_unless_that_may_compute_wrong_results(error, reason, seconds, expected):
    state = state_after_sigterm("unfit node: x", cause="UNFIT_NODE", error=error, next="requeued")
    assert exclusions_after_waiting(state, seconds, reason) == expected


def test_node_that_a_user_vacated_is_not_retried_even_if_the_move_came_late():
    state = training_state()
    add_event(state, 95.0, "move", nodes=["w1"])
    add_event(state, 4000.0, "exit", 1, attempt=1, code=75, reason="moves", cause="MOVED", next="requeued")
    assert exclusions_after_waiting(state, 4000 + 1000) == ["w1"]
    assert exclusions_after_waiting(state, 4000 + 1800) == []


def test_plain_command_does_not_retry_a_node_on_which_another_crash_would_end_the_run():
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    assert not state.manifest.uses_torchft
    add_event(state, 100.0, "launch", 0, attempt=1, host="w0", nodes=["w0"])
    add_event(state, 111.0, "exit", 0, attempt=1, code=1, reason="CUDA error", next="requeued")
    assert exclusions_after_waiting(state, 310) == ["w0"]


def test_free_nodes_include_only_available_nodes_with_same_partition_and_enough_gpus() -> None:
    nodes = [
        Node(name="used", state="alloc", gpus=8, partitions=("a",)),
        Node(name="free", state="idle~", gpus=8, partitions=("a", "b")),
        Node(name="drained", state="drain", gpus=8, partitions=("a",)),
        Node(name="small", state="idle", gpus=4, partitions=("a",)),
        Node(name="elsewhere", state="idle", gpus=8, partitions=("b",)),
        Node(name="half", state="mix", gpus=8, partitions=("a",)),
    ]
    find = partial(find_free_nodes, nodes, is_reserved=False)
    assert find(["used"], [], ["idle"]) == ["free"]
    assert find(["used"], [], ["idle", "mix"]) == ["free", "half"], "a single-GPU group can share a node"
    assert find(["used"], ["free"], ["idle"]) == []
    assert find(["gone"], [], ["idle"]) is None


def test_free_nodes_in_a_reservation_include_only_reserved_nodes() -> None:
    nodes = [
        Node(name="used", state="alloc", gpus=8, partitions=("a",)),
        Node(name="reserved", state="resv", gpus=8, partitions=("a",)),
        Node(name="of others", state="idle", gpus=8, partitions=("a",)),
    ]
    assert find_free_nodes(nodes, ["used"], [], ["idle", "resv"], is_reserved=True) == ["reserved"]
    assert find_free_nodes(nodes, ["used"], ["reserved"], ["idle", "resv"], is_reserved=True) == []


def test_only_group_avoids_all_of_its_nodes_after_a_nan_but_blames_none_for_later_runs() -> None:
    state = training_state(1, nodes=["w0", "w1"])
    add_event(state, 111.0, "exit", 0, attempt=1, code=1, reason="NaN", cause="DIVERGES", next="requeued", node="w1")
    snapshot = Snapshot(state=state, now=112.0, slurm=ClusterStatus(112.0, nodes=slurm_nodes(4)))
    assert nodes_to_avoid(snapshot, state.groups[0]) == ["w0", "w1"]
    assert state.nodes.failures == []
