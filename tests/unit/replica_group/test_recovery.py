"""One bad node does not end a run, and an error that is not the node's fault still ends it soon."""

from dataclasses import replace

import pytest

from launcher.common.events.event_types import CommitEvent, ExitEvent, LoadedEvent
from launcher.common.events.launcher_log import record_event
from launcher.common.protocol.exit_causes import UNCONFIRMED_NAN, Cause, ExitInfo, Next
from launcher.config.settings import Settings
from launcher.node.exit_diagnosis import Failure
from launcher.node.task_context import TaskContext
from launcher.replica_group.attempt import Attempt
from launcher.replica_group.recovery import apply_restart_policy
from launcher.slurm.commands import Slurm
from tests.support.runs import MANIFEST

HERE, ELSEWHERE, NEVER = Next
KILLED = Failure(reason="killed", ending=ExitInfo(error="SIGKILL"), killed=True)
CUDA_ERROR = Failure(reason="CUDA error", ending=ExitInfo(error="AcceleratorError at x.py:3"))
HANG = Failure(reason="hung", ending=ExitInfo(cause=Cause.HANG))
BUG = Failure(reason="KeyError", ending=ExitInfo(error="KeyError at x.py:3", is_mistake=True))
OUT_OF_MEMORY = Failure(reason="out of memory", ending=ExitInfo(cause=Cause.OUT_OF_MEMORY), killed=True)
NAN = Failure(reason="NaN", ending=ExitInfo(cause=Cause.DIVERGES, error=UNCONFIRMED_NAN))
NAN_IN_ALL_GROUPS = Failure(reason="NaN", ending=ExitInfo(cause=Cause.DIVERGES, error="a gradient of step 10"))


class Group:
    """The launcher of group 0, on a cluster whose nodes are named by single letters."""

    def __init__(self, run, fake_run):
        self.run = run
        self.fake_run = fake_run
        self.manifest = replace(MANIFEST, group_size=1, saves=True)
        self.attempts = 0
        run.lease_dir(0).mkdir(parents=True)
        fake_run.on("scontrol", "show", "job", out="JobId=50 NumNodes=2")
        self.set_cluster("abcd")

    def set_cluster(self, nodes):
        self.fake_run.on("sinfo", out="".join(f"main*|{node}|alloc|gpu:8\n" for node in nodes))

    def fail(self, failure, nodes="ab", *, times=1, has_trained=True, can_requeue=True):
        """Fail at step 9 on the last of ``nodes``, and return the decisions."""
        context = TaskContext(Settings(), self.run, self.manifest, 0, tuple(nodes), "50_0", Slurm(self.fake_run))
        decisions = []
        for _ in range(times):
            self.attempts += 1
            attempt = Attempt(context, self.attempts, None, None)
            attempt.record_event(CommitEvent(step=8, committed=True) if has_trained else LoadedEvent(step=9))
            failure = replace(failure, node=nodes[-1])
            recovery = apply_restart_policy(attempt, failure, Attempt.failure_record, can_requeue=can_requeue)
            decisions.append(recovery.decision.next)
        return decisions


@pytest.fixture
def group(run, fake_run):
    return Group(run, fake_run)


def test_failing_step_ends_the_group_only_on_another_node(group, fake_run):
    assert group.fail(KILLED, times=4) == [HERE, HERE, HERE, ELSEWHERE]
    assert fake_run.calls == [], "Slurm is queried only before the group gives up"
    assert group.fail(KILLED, times=2) == [ELSEWHERE, ELSEWHERE]
    assert group.fail(KILLED, "ac") == [NEVER]


def test_failing_step_is_retried_on_the_only_nodes_until_the_requeues_are_used_up(group):
    group.set_cluster("ab")
    assert group.fail(KILLED, times=14) == [HERE] * 3 + [ELSEWHERE] * 10 + [NEVER]


@pytest.mark.parametrize("reason", ["no other node", "--nodelist", "no requeue", "another group"])
def test_step_that_has_failed_for_long_gets_five_attempts_if_other_nodes_cannot_help(
    group, fake_run, monkeypatch, reason
):
    if reason in ("no other node", "--nodelist"):
        monkeypatch.setattr("launcher.replica_group.recovery.NODE_RECOVERY_SECONDS", 0.0)
    if reason == "no other node":
        group.set_cluster("ab")
    elif reason == "--nodelist":
        fake_run.on("scontrol", "show", "job", out="JobId=50 NumNodes=2 ReqNodeList=a,b")
        fake_run.on("sbatch", "--test-only", code=1)
    elif reason == "another group":
        group.manifest = replace(group.manifest, group_size=2)
        record_event(group.run.events(1), ExitEvent(code=1, reason="x", cause="CRASH", step=9), replica=1)
    assert group.fail(BUG, times=5, can_requeue=reason != "no requeue") == [HERE, HERE, HERE, ELSEWHERE, NEVER]


def test_failed_query_does_not_end_the_group(group, fake_run):
    fake_run.on("sinfo", code=1, err="Unable to contact slurm controller")
    assert group.fail(KILLED, times=5)[-1] is ELSEWHERE


@pytest.mark.parametrize("failure", [KILLED, CUDA_ERROR, HANG])
def test_crash_before_the_first_step_is_tried_on_one_other_node(group, failure):
    assert group.fail(failure, times=4, has_trained=False) == [HERE, HERE, HERE, ELSEWHERE]
    assert group.fail(failure, "ac", times=4, has_trained=False) == [HERE, HERE, HERE, NEVER]


@pytest.mark.parametrize("failure", [BUG, OUT_OF_MEMORY])
def test_mistake_before_the_first_step_does_not_wait_in_the_queue_again(group, failure):
    assert group.fail(failure, times=4, has_trained=False) == [HERE, HERE, HERE, NEVER]


def test_nan_of_the_only_group_ends_the_run_once_it_has_recurred_without_any_of_its_nodes(group):
    assert group.fail(NAN, "ab") == [ELSEWHERE]
    assert group.fail(NAN, "ca") == [ELSEWHERE], "node a may have the faulty GPU"
    assert group.fail(NAN, "cd") == [NEVER]


@pytest.mark.parametrize(
    ("failure", "cluster", "saves"), [(NAN_IN_ALL_GROUPS, "abcd", True), (NAN, "abc", True), (NAN, "abcd", False)]
)
def test_diverged_run_stops_at_once_unless_other_nodes_can_repeat_the_step(group, failure, cluster, saves):
    group.manifest = replace(group.manifest, saves=saves)
    group.set_cluster(cluster)
    assert group.fail(failure) == [NEVER]
