"""What is wrong: every rule finds it, and finds nothing in a run that trains."""

from __future__ import annotations

import re
from dataclasses import replace

import pytest

from launcher.common.exit_causes import Cause
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.state.incidents import Evidence, EvidenceWeight
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from tests.support.events import add_commits, add_event, add_quorum, array_task, training_state
from tests.support.finding_scenes import (
    NOW,
    SNAPSHOT_BY_FINDING,
    failing_step,
    late_upload,
    lost_three_times,
    slow_disk,
    snapshot_after_event,
    snapshot_of,
    stalled_quorum,
    straggler,
)
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("kind", SNAPSHOT_BY_FINDING)
def test_it_is_found_with_the_severity_that_is_documented(kind: str) -> None:
    text = (REPOSITORY / "docs" / "reference" / "monitor-output.md").read_text().partition("## Findings")[2]
    lists = re.findall(r"(?m)^- \*\*(critical|warning):\*\* (.*(?:\n  .*)*)", text.partition("\n## ")[0])
    documented = {name: severity for severity, names in lists for name in re.findall(r"`(\w+)`", names)}
    assert set(documented) == set(SNAPSHOT_BY_FINDING)
    (finding,) = [finding for finding in diagnose(SNAPSHOT_BY_FINDING[kind]()) if finding.kind == kind]
    assert finding.severity == documented[kind]


def test_groups_that_cannot_reach_each_other_are_named() -> None:
    """They meet in a new quorum after each failure."""
    state = training_state()
    for number in range(8):
        t = NOW + 10 * number
        for replica, error in (0, "wait timeout"), (1, "10.0.0.1:29500 cannot be reached (timed out)"):
            add_event(state, t, "error", replica, error=error, unreached=replica == 1, host=f"w{replica}")
            add_event(state, t, "error", replica, error="process_group_abort", host=f"w{replica}")
            add_event(state, t, "commit", replica, rank=0, step=20, committed=False)
        add_quorum(state, t + 1, 0, 1, step=20)
        found = [finding.message for finding in diagnose(Snapshot(state=state, now=t + 2))]
        assert bool(found) == (number > 5), number

    assert found[0].endswith("1 min 12 s: replica 1 on w1: 10.0.0.1:29500 cannot be reached (timed out)")
    add_commits(state, t + 3, 20, 0, 1)
    assert not state.groups[1].latest_attempt.problem


def test_a_full_disk_hides_how_the_groups_stand() -> None:
    assert [finding.kind for finding in diagnose(stalled_quorum())] == ["quorum_stalled"]
    full = replace(
        stalled_quorum(), slurm=ClusterStatus(1.0, disk_error="No space left on device"), may_lack_events=True
    )
    assert [finding.kind for finding in diagnose(full)] == ["disk_full"]


def test_what_the_guardian_does_for_a_hung_group_is_said_as_it_is() -> None:
    scene = replace(SNAPSHOT_BY_FINDING["replica_stalled"](), slurm=ClusterStatus(has_guardian=False))
    (finding,) = diagnose(scene)
    assert "no guardian is running" in finding.message
    scene = replace(scene, slurm=ClusterStatus(has_guardian=True))
    (finding,) = diagnose(scene)
    assert finding.message.endswith("the guardian will restart it")
    (_, finding) = diagnose(replace(scene, read_errors={"a log": "Permission denied"}))
    assert finding.message.endswith("the guardian will restart it as soon as all logs can be read")
    assert diagnose(replace(scene, slurm=ClusterStatus(1.0, lighthouse_error="Connection refused"))) == [], (
        "no group can go on"
    )


def test_a_lighthouse_is_missed_only_by_a_run_that_goes_on() -> None:
    scene = replace(SNAPSHOT_BY_FINDING["lighthouse_lost"](), slurm=ClusterStatus(1.0, problem="timeout"))
    assert [finding.kind for finding in diagnose(scene)] == ["lighthouse_lost"]

    for replica in (0, 1):
        add_event(scene.state, NOW, "exit", replica, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert diagnose(scene) == [], "Slurm does not say whether it has tasks"


def test_a_step_that_always_fails_is_no_fault_of_the_nodes() -> None:
    scene = failing_step()
    (finding,) = diagnose(scene)
    assert "4 times after step 20" in finding.message
    assert "ValueError: token 99" in finding.message
    assert "submit --resume tft-77`" in finding.message
    assert "--skip-steps 3`" in finding.message

    add_commits(scene.state, 116.0, 20, 0, 1)
    assert diagnose(scene) == [], "that was mended"


@pytest.mark.parametrize(
    ("xid", "severities"),
    [
        (79, ["critical"]),
        (31, ["warning"]),
        (94, ["warning"]),
        (92, ["warning"]),
        (121, ["warning"]),
        (109, ["critical"]),
        (999, ["critical"]),
        (63, []),
        (43, []),
        (154, []),
        (162, []),
    ],
)
def test_not_every_xid_is_an_error_of_a_gpu(xid: int, severities: list[str]) -> None:
    found = diagnose(snapshot_after_event("xid", host="w1", gpu=3, xid=xid))
    assert [finding.severity for finding in found] == severities


def test_an_error_of_a_gpu_is_hidden_neither_by_another_one_nor_by_a_restart() -> None:
    scene = snapshot_after_event("xid", host="w1", gpu=3, xid=48)
    for xid in (94, 63):
        add_event(scene.state, NOW, "xid", 1, host="w1", gpu=3, xid=xid)
    add_event(scene.state, NOW, "launch", 1, attempt=2, host="w2")
    found = {finding.key: finding.message for finding in diagnose(scene) if finding.kind == "gpu_xid"}
    assert [text.partition(":")[0] for text in found.values()] == [
        f"GPU 3 of w1 reported Xid {xid}" for xid in (48, 94)
    ]


def test_an_error_of_a_gpu_is_over_when_its_group_trains_again() -> None:
    scene = snapshot_after_event("xid", host="w1", gpu=3, xid=94)
    add_event(scene.state, NOW, "exit", 1, attempt=1, code=1, reason="Xid 94 on GPU 3")
    add_event(scene.state, NOW + 1, "launch", 1, attempt=2, host="w1")
    add_quorum(scene.state, NOW + 2, 0, "1b", step=20)
    assert [finding.kind for finding in diagnose(scene)] == ["gpu_xid"]
    add_commits(scene.state, NOW + 3, 20, 0, 1)
    assert diagnose(scene) == []


def test_an_error_of_a_gpu_is_over_when_the_run_has_finished() -> None:
    """Such a run is judged at its end, for ever."""
    scene = snapshot_after_event("xid", host="w1", gpu=3, xid=94)
    for replica in (0, 1):
        add_event(scene.state, NOW, "exit", replica, attempt=1, code=0, reason="finished", finished=True)
    assert diagnose(scene) == []


@pytest.mark.parametrize("kind", ["slow_rank", "gpu_throttled"])
def test_a_group_whose_node_has_died_holds_up_nobody(kind: str) -> None:
    scene = SNAPSHOT_BY_FINDING[kind]()
    add_quorum(scene.state, NOW, 0, step=20)
    assert diagnose(scene) == []


def test_the_rank_that_hangs_is_named_also_when_the_others_go_on_without_its_group() -> None:
    """They do after half a minute. The launcher is sure after five."""
    scene = snapshot_of(training_state())
    add_quorum(scene.state, NOW - 2, 0, step=20)
    add_event(scene.state, NOW - 1, "held_up", 1, text="rank 5 did not enter all_gather 812", fault="ABSENT")
    assert [finding.kind for finding in diagnose(scene)] == ["hung_rank"]
    add_event(scene.state, NOW, "queued", 1, reason="BeginTime")
    assert diagnose(scene) == []


def test_if_all_groups_start_again_they_compare_gpus_again() -> None:
    scene = SNAPSHOT_BY_FINDING["gpus_not_compared"]()
    for replica in (0, 1):
        add_event(scene.state, NOW, "exit", replica, attempt=1, code=1, reason="rank 0 was killed by SIGKILL")
    add_quorum(scene.state, NOW, "0b", "1b")
    assert diagnose(scene) == []


def test_copies_are_late_after_a_while() -> None:
    scene = late_upload()
    (finding,) = diagnose(scene)
    assert "(steps 10): no room is left. The upload is retried" in finding.message
    assert diagnose(replace(scene, now=100.0)) == [], "one failure is no news"
    assert diagnose(replace(scene, now=100.0, wall_time=200.0)) == [finding], "the run has ended, and the copy goes on"
    assert (
        "the upload process stopped responding (no room is left)"
        in diagnose(replace(scene, wall_time=4000.0))[-1].message
    )


def test_a_copy_that_goes_on_may_take_longer() -> None:
    scene = late_upload()
    add_event(scene.state, 115.0, "copying", None, step=10, part=0.4)
    assert diagnose(scene) == []

    add_event(scene.state, 3900.0, "copying", None, step=10, part=0.6)
    assert diagnose(replace(scene, wall_time=4000.0)) == []

    add_event(scene.state, 3950.0, "checkpoint", 0, step=20)
    assert "faster than they can be uploaded" in diagnose(replace(scene, wall_time=4000.0))[-1].message


def test_a_copy_at_another_address_does_not_count() -> None:
    scene = late_upload()
    add_event(scene.state, 116.0, "copied", None, step=10, address="s3://other/tft-77")
    assert diagnose(replace(scene, wall_time=4000.0))

    add_event(scene.state, 117.0, "copied", None, step=10, address="s3://lake/tft-77")
    assert diagnose(replace(scene, wall_time=4000.0)) == []


def test_nothing_is_wrong_with_a_run_that_trains() -> None:
    assert diagnose(snapshot_of(training_state())) == []
    assert diagnose(snapshot_of(RunState())) == []
    assert diagnose(straggler(ratio=1.4)) == []
    assert diagnose(straggler(typical_seconds=0.01)) == [], "a few milliseconds"


def test_a_run_has_finished_if_some_groups_have_trained_to_the_last_step() -> None:
    state = training_state(3)
    add_event(state, 111.0, "exit", 2, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert [finding.kind for finding in diagnose(snapshot_of(state, has_ended=True))] == ["ended_early"]
    for replica in (0, 1):
        add_event(state, 112.0, "exit", replica, attempt=1, code=0, reason="finished")
    assert diagnose(snapshot_of(state, has_ended=True)) == []


def test_a_run_whose_tasks_the_guardian_starts_again_has_not_ended() -> None:
    state = training_state()
    failed = ClusterStatus(1.0, [array_task(0, "FAILED"), array_task(1, "FAILED")])
    since = max(group.since for group in state.groups.values())
    assert diagnose(snapshot_of(state, has_ended=True, slurm=failed, wall_time=since + 5)) == []
    late = diagnose(snapshot_of(state, has_ended=True, slurm=failed, wall_time=since + 60))
    assert [finding.kind for finding in late] == ["ended_early"], "there may be no guardian"


def test_a_run_that_slurm_has_ended_at_its_time_limit_needs_a_longer_one() -> None:
    over = ClusterStatus(1.0, [array_task(0, "TIMEOUT", "TimeLimit"), array_task(1, "TIMEOUT", "TimeLimit")])
    (finding,) = diagnose(snapshot_of(training_state(), has_ended=True, slurm=over, wall_time=1000.0))
    assert "longer `--time-limit`" in finding.message


def test_a_run_that_was_cancelled_before_its_start_has_no_logs_to_read() -> None:
    over = ClusterStatus(1.0, [array_task(0, "CANCELLED"), array_task(1, "CANCELLED")])
    (finding,) = diagnose(snapshot_of(RunState(2), has_ended=True, slurm=over, wall_time=1000.0))
    assert "its tasks were cancelled in Slurm" in finding.message


def test_a_run_whose_groups_all_wait_is_stalled_after_a_while() -> None:
    state = training_state()
    for replica in (0, 1):
        add_event(state, 111.0, "exit", replica, attempt=1, code=143, reason="was stopped by SIGTERM")
        add_event(state, 112.0, "queued", replica, reason="Resources")
    assert diagnose(Snapshot(state=state, now=200.0)) == []
    assert [finding.kind for finding in diagnose(Snapshot(state=state, now=4000.0))] == ["quorum_stalled"]


def test_groups_that_do_not_come_to_a_quorum_are_stalled_after_a_while() -> None:
    """Their nodes do not reach the lighthouse, for example."""
    state = RunState(2)
    for replica in (0, 1):
        add_event(state, 100.0, "launch", replica, attempt=1, host="w0")
    assert diagnose(Snapshot(state=state, now=600.0)) == []
    assert [finding.kind for finding in diagnose(Snapshot(state=state, now=800.0))] == ["quorum_stalled"]

    for replica in (0, 1):
        add_event(state, 110.0, "busy", replica, what="checkpoint")
    assert diagnose(Snapshot(state=state, now=800.0)) == [], "they read a large one"


def test_a_run_whose_last_group_was_lost_while_it_saved_has_ended_early() -> None:
    state = training_state()
    state.last_step = 20
    add_event(state, 111.0, "exit", 1, attempt=1, code=0, reason="finished")
    add_event(state, 112.0, "exit", 0, attempt=1, code=143, reason="was stopped by SIGTERM")
    assert [finding.kind for finding in diagnose(snapshot_of(state, has_ended=True))] == ["ended_early"]


def test_a_run_that_waits_for_its_first_step_does_not_stand_still() -> None:
    state = RunState(3, 1000)
    add_quorum(state, 100.0, 0, 1)
    assert diagnose(Snapshot(state=state, now=500.0)) == []
    add_event(state, 501.0, "gathered", 0, seconds=400.0)
    add_event(state, 501.0, "gathered", 1, seconds=400.0)
    assert [finding.kind for finding in diagnose(Snapshot(state=state, now=900.0))] == ["quorum_stalled"]


def test_a_run_does_not_stand_still_in_its_second_step() -> None:
    """Nobody knows yet that a step takes minutes."""
    state = RunState(2, 1000)
    add_quorum(state, 100.0, 0, 1)
    add_commits(state, 340.0, 0, 0, 1)
    assert diagnose(Snapshot(state=state, now=340.0 + 240)) == []
    assert [finding.kind for finding in diagnose(Snapshot(state=state, now=340.0 + 310))] == ["quorum_stalled"]


def test_a_node_is_not_to_blame_for_what_slurm_or_a_person_did() -> None:
    snapshot = lost_three_times()
    preempted = Evidence(t=NOW, weight=EvidenceWeight.SLURM, cause=Cause.PREEMPTED, text="Slurm: due to preemption")
    snapshot.state.incidents[0].add_evidence(preempted)
    assert [finding.kind for finding in diagnose(snapshot)] == []


def test_one_finding_names_the_gpu_and_says_how_much_slower_the_run_is() -> None:
    snapshot = slow_disk()
    add_event(snapshot.state, NOW, "gpu", 1, host="w1", gpu=3, slowed=["hardware thermal slowdown"])
    for _ in range(5):
        for replica, seconds in ((0, 0.2), (1, 0.9)):
            add_event(snapshot.state, NOW, "metrics", replica, busy_seconds=seconds)

    (finding,) = diagnose(snapshot)
    assert finding.kind == "gpu_throttled"
    assert "% slower since" in finding.message

    snapshot = straggler()
    add_event(snapshot.state, NOW, "held_up", 1, text="rank 5 on w1 is slow", fault="SLOW", rank=5, node="w1", gpu=5)
    assert [finding.kind for finding in diagnose(snapshot)] == ["slow_rank"]


def test_a_slow_group_that_waits_for_the_others_holds_up_nobody() -> None:
    """It has fewer micro-batches to compute. On a CPU, the group beside it slows it down."""
    for waits, found in ((0.4, 0.0), ["straggler"]), ((0.0, 0.4), []):
        snapshot = straggler()
        for replica, wait in enumerate(waits):
            seconds = dict.fromkeys(("read", "compute", "exchange", "save", "other"), 0.1) | {"wait": wait}
            add_event(snapshot.state, NOW, "weights", replica, step=1, rank=0, hash="a", seconds=seconds)
        assert [finding.kind for finding in diagnose(snapshot)] == found


def test_the_worst_comes_first() -> None:
    snapshot = lost_three_times()
    add_event(snapshot.state, NOW, "metrics", 0, loss=float("inf"))
    found = [finding.severity for finding in diagnose(snapshot)]
    assert found == ["critical", "warning"]
