"""Nodes that fail again and again are remembered over runs, and left out."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from launcher.common.exit_causes import Cause
from launcher.jobs import cluster
from launcher.monitor.diagnosis.bad_nodes import (
    DAY_SECONDS,
    BadNode,
    NodeFailureLog,
    collect_node_failures,
    find_bad_nodes,
)
from launcher.monitor.state.run_state import NodeFailure, RunState
from launcher.run import Outputs
from launcher.settings import resolve_settings
from tests.support.events import add_commits, add_event, add_quorum, slurm_nodes, training_state, with_manifest

NOW = 1_800_000_000.0


def alone(*endings: str) -> RunState:
    """A command that has failed in these ways, each time on the next node."""
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    for number, reason in enumerate(endings):
        t = 100.0 + 20 * number
        add_event(state, t, "launch", 0, attempt=number + 1, host=f"w{number}", nodes=[f"w{number}"])
        more = {"cause": "UNFIT_NODE"} if "unfit" in reason else {}
        add_event(
            state,
            t + 10,
            "exit",
            0,
            attempt=number + 1,
            code=1,
            reason=reason,
            next="requeued",
            why="4 failures",
            **more,
        )
    return state


def blamed(state: RunState) -> list[tuple[str, str]]:
    return [(failure.node, failure.why) for failure in collect_node_failures(state)]


@pytest.mark.parametrize(
    ("reason", "told"),
    [("unfit node: GPU 3", "unfit node: GPU 3"), ("rank 0: CUDA error", "4 failures: rank 0: CUDA error")],
)
def test_a_node_is_to_blame_if_the_run_trains_without_it(reason: str, told: str) -> None:
    state = alone(reason)
    assert blamed(state) == [], "perhaps it fails everywhere"
    add_event(state, 200.0, "launch", 0, attempt=2, host="w1", nodes=["w1"])
    add_commits(state, 210.0, 5, 0)
    assert blamed(state) == [("w0", told)]


def test_a_script_that_fails_everywhere_blackens_nobody() -> None:
    assert blamed(alone(*["KeyError: 'x'"] * 5)) == blamed(alone(*["unfit node: the check is wrong"] * 5)) == []


def test_slurm_and_the_driver_are_believed_at_once() -> None:
    state = training_state()
    for _ in range(3):
        add_event(state, 111.0, "xid", 0, host="w0", gpu=3, xid=79)
    add_event(state, 111.0, "xid", 0, host="w0", gpu=3, xid=13)
    assert blamed(state) == [("w0", "Xid 79 on GPU 3")], "a program causes 13"

    state = training_state()
    add_event(state, 111.0, "slurm_cancelled", 1, due="NODE FAILURE")
    add_quorum(state, 112.0, 0, step=20)
    assert blamed(state) == [("w1", Cause.NODE_DOWN.value)]
    state = training_state()
    add_event(state, 110.5, "drill", 1, does="set its node down")
    add_event(state, 111.0, "slurm_cancelled", 1, due="NODE FAILURE")
    add_quorum(state, 112.0, 0, step=20)
    assert blamed(state) == []


@pytest.fixture
def remembered(tmp_path: Path) -> Outputs:
    """w1 has failed in three runs, and w2 in one."""
    outputs = Outputs(tmp_path)
    for run, names in {7: ["w1"], 8: ["w1", "w1", "w2", "w2"], 9: ["w1"]}.items():
        state = RunState(1)
        for hour, node in enumerate(names):
            t = NOW - DAY_SECONDS * (10 - run) + 60 * hour
            state.node_failures.append(
                NodeFailure(node=node, t=t, why=f"Xid 79 on GPU {hour}", replica=0, is_certain=True)
            )
        outputs.run_for_array(run).path.mkdir(parents=True)
        NodeFailureLog(outputs.run_for_array(run)).run_once(state)
    return outputs


def names(found: list[BadNode]) -> list[str]:
    return [node.name for node in found]


def test_nodes_are_remembered_over_runs_and_for_a_while(remembered: Outputs) -> None:
    (node,) = find_bad_nodes(remembered, NOW)
    assert node.name == "w1"
    assert len(node.recent_failures) == 4
    assert "Xid 79 on GPU 0 (tft-9)" in node.recent_failures[-1]
    assert names(find_bad_nodes(remembered, NOW + 10 * DAY_SECONDS)) == ["w1"]
    assert find_bad_nodes(remembered, NOW + 30 * DAY_SECONDS) == []

    node.repair_marker.touch()
    os.utime(node.repair_marker, (NOW, NOW))
    assert find_bad_nodes(remembered, NOW) == []


def test_what_was_proven_stays(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_for_array(7)
    run.path.mkdir(parents=True)
    state = alone("unfit node: GPU 3")
    add_event(state, 200.0, "launch", 0, attempt=2, host="w1", nodes=["w1"])
    add_commits(state, 210.0, 5, 0)
    NodeFailureLog(run).run_once(state)
    told = run.node_failures.read_text()
    add_event(state, 300.0, "launch", 0, attempt=3, host="w0", nodes=["w0"])
    NodeFailureLog(run).run_once(state)
    assert '"w0"' in told
    assert run.node_failures.read_text() == told


def test_a_file_of_a_run_that_cannot_be_read_hides_no_other(remembered: Outputs) -> None:
    (remembered.nodes / "tft-1.json").write_text('{"failures": [{"node": 1}]}')
    (remembered.nodes / "tft-2.json").write_text("[")
    assert names(find_bad_nodes(remembered, NOW)) == ["w1"]


def test_a_run_leaves_out_the_worst_node_if_it_can(remembered: Outputs, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("launcher.monitor.diagnosis.bad_nodes.time.time", lambda: NOW)

    def left_out(replicas: int, *flags: str) -> list[str]:
        settings = resolve_settings(
            {"replicas": replicas, "outputs": str(remembered.root), "sbatch_flags": [*flags]}, {}
        )
        return names(cluster.nodes_to_exclude(settings, [*slurm_nodes(3).values()]))

    assert left_out(2) == ["w1"]
    assert left_out(3) == [], "it would wait"
    assert left_out(2, "--nodelist=w[0-1]") == []
