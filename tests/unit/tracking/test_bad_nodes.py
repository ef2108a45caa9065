"""Node failures are recorded across runs, and nodes that fail repeatedly are excluded."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from launcher.common.events.event_types import NodeEvent
from launcher.common.protocol.exit_causes import Cause
from launcher.config.setting_layers import resolve_settings
from launcher.jobs import cluster
from launcher.jobs.submit import build_submission
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm
from launcher.tracking.bad_nodes import (
    DAY_SECONDS,
    BadNode,
    NodeFailureLog,
    collect_node_failures,
    find_bad_nodes,
)
from launcher.tracking.state.avoided_nodes import NodeFailure
from launcher.tracking.state.event_handlers import apply_event
from launcher.tracking.state.run_state import RunState
from tests.simulation.slurm_model import SlurmModel
from tests.support.events import add_commits, add_event, add_quorum, slurm_nodes, training_state, with_manifest

NOW = 1_800_000_000.0


def command_state_after_failures(*reasons: str) -> RunState:
    """Return the state of a command that failed for these reasons, each time on the next node."""
    state = with_manifest(RunState(1), python="/mine/bin/python", script="train.py")
    for number, reason in enumerate(reasons):
        t = 100.0 + 20 * number
        add_event(state, t, "launch", 0, attempt=number + 1, host=f"w{number}", nodes=[f"w{number}"])
        fields = {"cause": "UNFIT_NODE"} if "unfit" in reason else {}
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
            **fields,
        )
    return state


def recorded_failures(state: RunState) -> list[tuple[str, str]]:
    return [(failure.node, failure.why) for failure in collect_node_failures(state)]


@pytest.mark.parametrize(
    ("reason", "expected"),
    [("unfit node: GPU 3", "unfit node: GPU 3"), ("rank 0: CUDA error", "4 failures: rank 0: CUDA error")],
)
def test_crash_or_failed_health_check_counts_against_node_only_after_run_trains_elsewhere(
    reason: str, expected: str
) -> None:
    state = command_state_after_failures(reason)
    assert recorded_failures(state) == [], "the run might fail on every node"
    add_event(state, 200.0, "launch", 0, attempt=2, host="w1", nodes=["w1"])
    add_commits(state, 210.0, 5, 0)
    assert recorded_failures(state) == [("w0", expected)]


def test_recorded_node_failure_is_retracted_once_slurm_shows_that_it_was_a_drill(tmp_path: Path) -> None:
    run, state = Outputs(tmp_path).run_for_array(1), training_state()
    run.path.mkdir(parents=True)
    log = NodeFailureLog(run)
    add_quorum(state, 112.0, 0, step=20)
    for is_drill in (False, True):
        apply_event(state, NodeEvent(t=113.0, replica=1, host="w1", state="down*", silent=True, drill=is_drill))
        log.run_once(state)
        assert ("w1" in run.node_failures.read_text()) != is_drill


def test_no_node_failure_is_recorded_if_script_or_health_check_fails_on_every_node() -> None:
    assert (
        recorded_failures(command_state_after_failures(*["KeyError: 'x'"] * 5))
        == recorded_failures(command_state_after_failures(*["unfit node: the check is wrong"] * 5))
        == []
    )


def test_hardware_xid_or_slurm_node_failure_is_recorded_immediately_unless_caused_by_drill() -> None:
    state = training_state()
    for _ in range(3):
        add_event(state, 111.0, "xid", 0, host="w0", gpu=3, xid=79)
    add_event(state, 111.0, "xid", 0, host="w0", gpu=3, xid=13)
    assert recorded_failures(state) == [("w0", "Xid 79 on GPU 3")], "Xid 13 is an application error"

    state = training_state()
    add_event(state, 111.0, "slurm_cancelled", 1, due="NODE FAILURE")
    add_quorum(state, 112.0, 0, step=20)
    assert recorded_failures(state) == [("w1", Cause.NODE_DOWN.value)]
    state = training_state()
    add_event(state, 110.5, "drill", 1, does="set its node down")
    add_event(state, 111.0, "slurm_cancelled", 1, due="NODE FAILURE")
    add_quorum(state, 112.0, 0, step=20)
    assert recorded_failures(state) == []


@pytest.fixture
def outputs_with_failures(tmp_path: Path) -> Outputs:
    """Return an outputs directory in which w1 failed in three runs, and w2 in one."""
    outputs = Outputs(tmp_path)
    for run, nodes in {7: ["w1"], 8: ["w1", "w1", "w2", "w2"], 9: ["w1"]}.items():
        state = RunState(1)
        for number, node in enumerate(nodes):
            t = NOW - DAY_SECONDS * (10 - run) + 60 * number
            state.nodes.failures.append(
                NodeFailure(node=node, t=t, why=f"Xid 79 on GPU {number}", replica=0, is_certain=True)
            )
        outputs.run_for_array(run).path.mkdir(parents=True)
        NodeFailureLog(outputs.run_for_array(run)).run_once(state)
    return outputs


def node_names(nodes: list[BadNode]) -> list[str]:
    return [node.name for node in nodes]


def test_node_that_failed_in_several_runs_is_listed_as_bad_until_failures_expire_or_it_is_repaired(
    outputs_with_failures: Outputs,
) -> None:
    (node,) = find_bad_nodes(outputs_with_failures, NOW)
    assert node.name == "w1"
    assert len(node.recent_failures) == 4
    assert "Xid 79 on GPU 0 (tft-9)" in node.recent_failures[-1]
    assert node_names(find_bad_nodes(outputs_with_failures, NOW + 10 * DAY_SECONDS)) == ["w1"]
    assert find_bad_nodes(outputs_with_failures, NOW + 30 * DAY_SECONDS) == []

    node.repair_marker.touch()
    os.utime(node.repair_marker, (NOW, NOW))
    assert find_bad_nodes(outputs_with_failures, NOW) == []


def test_recorded_node_failure_is_kept_when_group_returns_to_node(tmp_path: Path) -> None:
    run = Outputs(tmp_path).run_for_array(7)
    run.path.mkdir(parents=True)
    state = command_state_after_failures("unfit node: GPU 3")
    add_event(state, 200.0, "launch", 0, attempt=2, host="w1", nodes=["w1"])
    add_commits(state, 210.0, 5, 0)
    NodeFailureLog(run).run_once(state)
    recorded = run.node_failures.read_text()
    add_event(state, 300.0, "launch", 0, attempt=3, host="w0", nodes=["w0"])
    NodeFailureLog(run).run_once(state)
    assert '"w0"' in recorded
    assert run.node_failures.read_text() == recorded


def test_corrupt_failure_records_of_other_runs_do_not_hide_bad_node(outputs_with_failures: Outputs) -> None:
    (outputs_with_failures.nodes / "tft-1.json").write_text('{"failures": [{"node": 1}]}')
    (outputs_with_failures.nodes / "tft-2.json").write_text("[")
    assert node_names(find_bad_nodes(outputs_with_failures, NOW)) == ["w1"]


def test_submission_excludes_bad_node_unless_too_few_nodes_remain_or_nodelist_is_given(
    outputs_with_failures: Outputs, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("launcher.tracking.bad_nodes.time.time", lambda: NOW)

    def excluded(replicas: int, *flags: str) -> list[str]:
        settings = resolve_settings(
            {"replicas": replicas, "outputs": str(outputs_with_failures.root), "sbatch_flags": [*flags]}, {}
        )
        return node_names(cluster.nodes_to_exclude(settings, [*slurm_nodes(3).values()]))

    assert excluded(2) == ["w1"]
    assert excluded(3) == [], "the run would stay pending without w1"
    assert excluded(2, "--nodelist=w[0-1]") == []


@pytest.mark.parametrize(
    ("flags", "bad_nodes", "exclusion"),
    [
        ([], ["w1"], "w1"),
        (["--exclude=w9"], ["w1"], "w9,w1"),
        (["--exclude=w1"], [], "w1"),
        (["--exclude=/etc/nodes"], [], "/etc/nodes"),
    ],
)
def test_submission_records_only_the_exclusions_that_the_user_did_not_request(
    outputs_with_failures: Outputs,
    monkeypatch: pytest.MonkeyPatch,
    flags: list[str],
    bad_nodes: list[str],
    exclusion: str,
) -> None:
    monkeypatch.setattr("launcher.tracking.bad_nodes.time.time", lambda: NOW)
    settings = resolve_settings({"replicas": 2, "outputs": str(outputs_with_failures.root), "sbatch_flags": flags}, {})
    slurm = Slurm(SlurmModel(3, NOW, [], epilog_seconds=0).run)
    submission = build_submission(settings, {}, slurm)
    assert submission.bad_nodes == bad_nodes
    assert f"--exclude={exclusion}" in submission.flags
