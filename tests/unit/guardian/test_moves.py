"""A run's only group moves without losing steps, and gives up its nodes for a drain only if others are idle."""

from dataclasses import replace

import pytest

from launcher.common.errors import KitError
from launcher.guardian.guardian_rules import required_actions
from launcher.guardian.moves import SAVE_INTERVAL_SECONDS
from launcher.guardian.retries import RetryTable
from launcher.guardian.slurm_actions import SlurmActions
from launcher.slurm.commands import Slurm
from launcher.tracking.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_event, add_quorum, array_task, slurm_nodes, training_state, with_manifest

TASK = array_task(0, "RUNNING")


def only_group(saves=True):
    return with_manifest(training_state(1, nodes=["w0", "w1"]), saves=saves)


def actions(state, *, now=112.0, tasks=(TASK,), retries=None, disk_error=None, **node_states):
    """Return the actions on a cluster whose third node is idle, unless ``node_states`` differs."""
    nodes = slurm_nodes(3, **{"w0": "alloc", "w1": "alloc", **node_states})
    status = ClusterStatus(now, tasks, nodes, disk_error=disk_error)
    return list(required_actions(Snapshot(state=state, now=now, slurm=status), retries))


def kinds(state, **arguments):
    return [action.kind for action in actions(state, **arguments)]


@pytest.mark.parametrize(
    ("nodes", "expected"),
    [
        ({}, []),
        ({"w1": "drng"}, ["move"]),
        ({"w1": "alloc$"}, ["move"]),
        ({"w1": "drng", "w2": "alloc"}, ["save"]),
        ({"w1": "drng", "w2": "idle*"}, ["save"]),
        ({"w0": "drng", "w1": "drng"}, ["save"]),
        ({"w0": "drng", "w1": "drng", "w2": "drain"}, ["save"]),
        ({"w1": "alloc$", "w2": "maint"}, ["save"]),
    ],
)
def test_only_group_leaves_drained_nodes_only_for_as_many_idle_ones(nodes, expected):
    assert kinds(only_group(), **nodes) == expected


def test_only_group_saves_once_and_moves_when_a_node_becomes_idle():
    state = only_group()
    add_event(state, 111.0, "action", 0, attempt=1, action="save", why="x")
    assert kinds(state, w1="drng", w2="alloc") == []
    assert kinds(state, w1="drng") == ["move"]
    assert kinds(state, now=112.0 + SAVE_INTERVAL_SECONDS, w1="drng", w2="alloc") == ["save"]


@pytest.mark.parametrize("saves", [True, False])
@pytest.mark.parametrize("reason", ["launcher move", "failing GPU"])
def test_only_group_moves_without_an_idle_node_for_a_user_or_a_failing_gpu_if_it_saves(reason, saves):
    state = only_group(saves)
    if reason == "launcher move":
        add_event(state, 111.0, "move", nodes=["w1"])
    else:
        add_event(state, 111.0, "xid", 0, attempt=1, host="w1", gpu=3, xid=64)
    assert kinds(state, w2="alloc") == ["move"] * saves


def test_only_group_stays_while_it_cannot_save():
    assert kinds(only_group(saves=False), w1="drng") == []
    assert "move" not in kinds(only_group(), w1="drng", disk_error="No space left on device")

    state = only_group()
    add_event(state, 111.0, "checkpoint", 0, attempt=1, step=20, problem="Input/output error")
    assert kinds(state, w1="drng") == ["save"]


def test_last_training_group_of_several_stays_and_saves():
    state = with_manifest(training_state(2), saves=True)
    add_event(state, 111.0, "exit", 1, attempt=1, code=75, reason="it moves to another node", next="requeued")
    add_quorum(state, 111.5, 0, step=20)
    assert kinds(state, tasks=[TASK, array_task(1, "PENDING", "Priority")], w0="drng") == ["save"]


@pytest.mark.parametrize("restriction", ["--exclude", "--nodelist"])
def test_only_group_saves_instead_if_its_task_may_not_use_the_idle_node(fake_run, restriction):
    state = only_group()
    task = replace(TASK, excluded="w2") if restriction == "--exclude" else TASK
    fake_run.on("scontrol", "show", "job", out="JobId=60 NumNodes=2 ReqNodeList=w0,w1")
    fake_run.on("sbatch", "--test-only", code=1)
    slurm_actions = SlurmActions(Slurm(fake_run))
    (batch,) = slurm_actions.form_batches(state, actions(state, tasks=[task], w1="drng"))
    with pytest.raises(KitError, match="may not use the idle nodes, so it stays on w1"):
        slurm_actions.execute(state, batch)

    retries = RetryTable()
    retries.record_failure(state.groups[0], "move", 112.0)
    assert kinds(state, now=113.0, tasks=[task], retries=retries, w1="drng") == ["save"]
