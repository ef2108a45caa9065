"""When the guardian replaces a task, when it does not, and how it gets back to one task per group."""

from __future__ import annotations

import time
from dataclasses import replace
from typing import Any

import pytest

from launcher import mailbox
from launcher.common.errors import KitError
from launcher.common.exit_causes import Cause
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.logs.event_stream import EventSource
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.monitor.watcher import Watcher
from launcher.recovery.guardian import Guardian
from launcher.recovery.guardian_rules import required_actions
from launcher.replica_group.guardian_requests import sbatch_flags
from launcher.run import RunDir
from launcher.slurm import Job, Slurm
from tests.conftest import FakeRun
from tests.unit.story import commit, ended, happen, job, nodes, planned, quorum, training
from tests.unit.test_guardian_rules import local, silent

PEER = replace(job(0, "RUNNING", start=local(85)), node="w0")
OLD = replace(job(1, "RUNNING", start=local(85)), node="w1")
QUEUED = replace(job(1, "PENDING", "Resources"), array_job_id=70)
NEW = replace(QUEUED, state="RUNNING", node="w2", start=local(142))


def both(primary: Job, duplicate: Job) -> Job:
    return replace(primary, duplicates=(duplicate,))


def completing(now: float) -> Job:
    """Return group 1's task as squeue shows it while it is requeued but still COMPLETING."""
    return replace(OLD, state="COMPLETING", start=local(now))


def decide(state: RunState, now: float, task: Job, *, peer: Job = PEER, **fields: Any) -> list[str]:
    """Return the guardian's actions other than restarts, each with the tasks that it cancels."""
    slurm = ClusterStatus(
        now, [peer, task], fields.pop("nodes", nodes(3)), lighthouse_error=fields.pop("lighthouse", "")
    )
    actions = required_actions(Snapshot(state=state, now=now, slurm=slurm, **fields))
    return [" ".join([each.kind, *(job.name for job in each.tasks)]) for each in actions if each.kind != "restart"]


def probed() -> RunState:
    """Group 1 left the quorum at t=112, and failed a probe at t=133."""
    state = silent()
    happen(state, 133.0, "action", 1, attempt=1, action="probe", why="w1 is silent")
    return state


def replaced() -> RunState:
    state = planned(probed(), array_job_id=60)
    happen(state, 139.0, "action", 1, attempt=1, action="replace", why="w1 is unreachable", exclude=["w1"])
    return state


def taken_over() -> RunState:
    state = replaced()
    happen(state, 146.0, "launch", 1, attempt=2, host="w2")
    return state


def rejoin(state: RunState, t: float) -> RunState:
    quorum(state, t, 0, 1, step=20)
    commit(state, t + 1, 20, 0, 1)
    return state


def test_silent_node_is_probed_and_then_replaced() -> None:
    assert decide(silent(), 131.0, OLD) == []
    assert decide(silent(), 133.0, OLD) == ["probe"]
    assert decide(probed(), 139.0, OLD) == ["replace"]
    assert probed().unresolved_incident(1).cause is Cause.NODE_UNREACHABLE


def test_node_that_dies_during_startup_is_probed_once_slurm_misses_it() -> None:
    state = ended(next="started again")
    happen(state, 113.0, "launch", 1, attempt=2, host="w1")
    assert decide(state, 200.0, OLD) == []
    assert decide(state, 200.0, OLD, nodes=nodes(3, w1="alloc*")) == ["probe"]


def test_old_task_is_cancelled_only_after_the_replacement_has_launched() -> None:
    assert decide(replaced(), 141.0, both(OLD, QUEUED)) == []
    assert decide(replaced(), 145.0, both(NEW, OLD)) == []
    assert decide(taken_over(), 147.0, both(NEW, OLD)) == ["cancel 60_1"]
    assert decide(taken_over(), 160.0, both(NEW, replace(OLD, state="COMPLETING"))) == [], "it is already cancelled"


def test_replacement_may_have_a_long_prolog() -> None:
    state = replaced()
    happen(state, 140.0, "action", 1, attempt=1, action="restart", why="silent")
    slurm = ClusterStatus(800.0, [PEER, both(NEW, OLD)], nodes(3))
    assert list(required_actions(Snapshot(state=state, now=800.0, slurm=slurm))) == []


def test_old_task_is_cancelled_even_if_the_replacement_was_requeued() -> None:
    state = taken_over()
    happen(state, 147.0, "exit", 1, attempt=2, code=1, reason="unfit node: x", next="requeued")
    assert decide(state, 150.0, both(OLD, QUEUED)) == ["cancel 60_1"]


def test_requeued_task_that_stays_completing_is_replaced() -> None:
    assert decide(ended(next="requeued"), 130.0, completing(130)) == []
    assert decide(ended(next="requeued"), 145.0, completing(145)) == ["replace"]
    assert decide(taken_over(), 150.0, both(NEW, completing(150))) == ["cancel 60_1"]


@pytest.mark.parametrize("bad", [["w2", "w3"], ["w1", "w2", "w3"]], ids=["other nodes are bad", "its node is bad too"])
@pytest.mark.parametrize("is_completing", [False, True], ids=["unreachable", "completing"])
def test_exclusions_leave_one_node_for_the_replacement(bad: list[str], is_completing: bool) -> None:
    state, task = (ended(next="requeued"), completing(145)) if is_completing else (probed(), OLD)
    state.avoided_nodes = dict.fromkeys(bad, 100.0)
    state.groups[1].vacated_nodes.clear()
    snapshot = Snapshot(state=state, now=145.0, slurm=ClusterStatus(145.0, [PEER, task], nodes(4)))
    (action,) = [each for each in required_actions(snapshot) if each.kind == "replace"]
    assert {"w2", "w3"} - {*action.exclude} == {"w3"}


def test_completing_task_is_not_replaced_before_any_event_of_its_group_was_read() -> None:
    state = planned(RunState(2))
    assert state.get_or_add_group(1).since == 0
    assert decide(state, 145.0, completing(145)) == []


def test_cancelled_predecessor_does_not_block_another_replacement() -> None:
    stuck = replace(completing(145), array_job_id=70)
    assert decide(ended(next="requeued"), 145.0, both(stuck, replace(OLD, state="COMPLETING"))) == ["replace"]


def test_cancelled_task_that_stays_completing_is_not_replaced() -> None:
    assert decide(ended(), 300.0, replace(OLD, state="COMPLETING")) == []


def test_command_without_torchft_waits_for_slurm_and_is_reported() -> None:
    state = planned(ended(next="requeued"), script="torchrun", python="python")
    assert decide(state, 300.0, completing(300)) == []
    findings = diagnose(Snapshot(state=state, now=300.0, slurm=ClusterStatus(300.0, [PEER, completing(300)])))
    assert "task_completing" in [finding.kind for finding in findings]


def test_scancel_of_the_array_also_cancels_replacements() -> None:
    assert decide(taken_over(), 200.0, NEW, peer=replace(PEER, state="CANCELLED")) == ["cancel 70_1"]
    assert decide(taken_over(), 200.0, NEW, peer=replace(PEER, state="COMPLETED")) == []
    scaled = planned(training(), array_job_id=60)
    assert decide(scaled, 200.0, NEW, peer=replace(PEER, state="CANCELLED")) == [], "the user submitted that task"


def test_pending_replacement_is_cancelled_when_the_run_finishes() -> None:
    state = replaced()
    happen(state, 150.0, "exit", 0, attempt=1, code=0, finished=True)
    assert decide(state, 151.0, both(OLD, QUEUED)) == ["cancel 70_1"]


# -- False alarms ----------------------------------------------------------------------------


def test_node_that_returns_after_the_replacement_started_loses() -> None:
    assert decide(rejoin(taken_over(), 147.0), 149.0, both(NEW, OLD)) == ["cancel 60_1"]


def test_node_that_was_cut_off_for_20_seconds_keeps_its_task() -> None:
    assert decide(silent(), 130.0, OLD) == []
    assert decide(rejoin(silent(), 131.0), 140.0, OLD) == []


def test_nothing_is_replaced_while_the_lighthouse_is_unreachable() -> None:
    assert decide(probed(), 200.0, OLD, lighthouse="No route to host") == []


@pytest.mark.parametrize("stall", [{"may_lack_events": True}, {"read_errors": {"a log": "stale file handle"}}])
def test_nothing_is_replaced_while_the_file_system_stalls(stall: dict[str, Any]) -> None:
    assert decide(probed(), 200.0, OLD, **stall) == []


def test_without_a_free_node_only_one_task_survives() -> None:
    assert decide(replaced(), 400.0, both(OLD, QUEUED)) == []
    assert decide(rejoin(replaced(), 200.0), 202.0, both(OLD, QUEUED)) == ["cancel 70_1"]
    assert "cancel 70_1" in decide(replaced(), 500.0, both(QUEUED, job(1, "PENDING", "Resources")))


def tend(run: RunDir, fake_run: FakeRun, state: RunState, excluded: str = "(null)") -> list[str]:
    """Run a guardian once, and return its messages other than restarts."""
    fake_run.on("scontrol", "--oneliner", "show", "job", out=f"ExcNodeList={excluded} ")
    with Watcher(
        EventSource(), state, query_status=lambda seconds: ClusterStatus(time.time(), [PEER, OLD], nodes(3))
    ) as watcher:
        watcher.poll(final=True)
        watcher.poll()
        with Guardian.acquire_for_run(
            run, Slurm(fake_run), lambda *_: pytest.fail("the run has no submission record")
        ) as guardian:
            return [notice.text for notice in guardian.run_once(watcher) if "is restarted" not in notice.text]


@pytest.mark.parametrize(
    ("replies", "is_unreachable"),
    [({0: True}, True), ({0: True, 1: False}, True), ({0: True, 1: True}, False), ({}, False), ({0: False}, False)],
)
def test_failed_probe_counts_only_if_a_peer_passes(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch, replies: dict[int, bool], is_unreachable: bool
) -> None:
    monkeypatch.setattr(mailbox, "query_groups", lambda *_: replies)
    messages = tend(run, fake_run, silent())
    assert ["replica 1 is unreachable" in text for text in messages] == ([True] if is_unreachable else [])


def test_old_task_survives_a_submit_limit(run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch) -> None:
    requests = []

    def reject(run: RunDir, request: dict[str, Any], replicas: list[int], seconds: float) -> dict[int, Any]:
        requests.append((replicas, request))
        return {0: {"error": "QOSMaxSubmitJobPerUserLimit"}}

    monkeypatch.setattr(mailbox, "query_groups", reject)
    fake_run.on("squeue")
    (message,) = tend(run, fake_run, probed())
    assert "QOSMaxSubmitJobPerUserLimit" in message
    assert requests == [([0], {"do": "resubmit", "replica": 1, "exclude": ["w1"]})]
    assert "scancel" not in [call[0] for call in fake_run.calls]


def test_replacement_keeps_the_users_exclusions_but_not_expired_ones(
    run: RunDir, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    requests = []

    def accept(run: RunDir, request: dict[str, Any], replicas: list[int], seconds: float) -> dict[int, Any]:
        requests.append(request)
        return {0: {"error": ""}}

    monkeypatch.setattr(mailbox, "query_groups", accept)
    fake_run.on("squeue")
    fake_run.on("scontrol", "show", "hostnames", out="w2\nw9\n")
    state = probed()
    state.groups[1].excluded_nodes = ["w2"]
    tend(run, fake_run, state, excluded="w2,w9")
    assert [request["exclude"] for request in requests] == [["w1", "w9"]]


@pytest.mark.parametrize("kind", ["afterok", "afterany"])
def test_run_with_a_dependent_job_waits_for_slurm(run: RunDir, fake_run: FakeRun, kind: str) -> None:
    fake_run.on("squeue", out=f"{kind}:{run.array_job_id}_*(unfulfilled)\n")
    (message,) = tend(run, fake_run, probed())
    assert "another job depends on this run" in message


# -- Slurm's view ----------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("old", "new", "primary", "duplicates"),
    [
        ("1|RUNNING|w1", "1|PENDING|", "50_1", ["70_1"]),
        ("1|RUNNING|w1", "1|RUNNING|w2", "70_1", ["50_1"]),
        ("1|COMPLETING|w1", "1|FAILED|w2", "70_1", ["50_1"]),
        ("1|FAILED|w1", "1|CANCELLED|", "50_1", []),
        ("1|RUNNING|w1", "N/A|CANCELLED|", "50_1", []),
    ],
)
def test_most_advanced_task_represents_the_group(
    run: RunDir, fake_run: FakeRun, old: str, new: str, primary: str, duplicates: list[str]
) -> None:
    run.register_array(70)
    for array, fields in ((50, old), (70, new)):
        query = ("squeue", "--noheader", "--array", "--states=all", f"--jobs={array}")
        fake_run.on(*query, out=f"{array}|{array}|{fields}|N/A|(null)|main|None\n")
    (task,) = Slurm(fake_run).tasks(run)
    assert (task.name, [other.name for other in task.duplicates]) == (primary, duplicates)


@pytest.mark.parametrize("gpus", ["gres:gpu:h100:4", "gres/gpu:h100:4", "gres/gpu:h100=4"])
def test_replacement_requests_the_same_resources(fake_run: FakeRun, gpus: str) -> None:
    shown = f"""JobId=2 ArrayJobId=1 ArrayTaskId=0 JobName=my run
       Priority=100 Nice=0 Account=team QOS=low WCKey=*default
       RunTime=00:00:04 TimeLimit=1-00:00:00 TimeMin=N/A
       Partition=gpu AllocNode:Sid=login-0:0
       ReqNodeList=(null) ExcNodeList=(null)
       NumNodes=1 NumCPUs=2 NumTasks=1 CPUs/Task=16 ReqB:S:C:T=0:0:*:*
       MinCPUsNode=1 MinMemoryNode=0 MinTmpDiskNode=0
       Features=ib&h100 DelayBoot=00:00:00
       OverSubscribe=NO Contiguous=0 Licenses=(null) Network=(null)
       Comment=a QOS=b
       TresPerNode={gpus},gres/nvme:1
    """
    fake_run.on("scontrol", "show", "job", "1_0", out=shown)
    assert set(sbatch_flags(Slurm(fake_run).job_fields("1_0"))) == {
        *("--job-name=my run", "--nice=0", "--account=team", "--qos=low", "--time=1-00:00:00", "--partition=gpu"),
        *("--cpus-per-task=16", "--mem=0", "--constraint=ib&h100", "--exclusive", "--comment=a QOS=b"),
        *("--gpus-per-node=h100:4", "--gres=nvme:1"),
    }


def test_run_that_is_pinned_to_nodes_is_not_replaced() -> None:
    with pytest.raises(KitError, match=r"restricted to w\[0-1\]"):
        sbatch_flags({"ReqNodeList": "w[0-1]"})
