"""Whether a run fits the cluster, and which reasons of Slurm do not pass."""

from __future__ import annotations

import getpass
import math
import os

import pytest

from launcher.common.errors import BlindError, UsageError
from launcher.jobs import cluster
from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.diagnosis.pending_tasks import find_blocker, is_aggregate_limit
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.settings import resolve_settings
from launcher.slurm import Slurm, time_limit_minutes
from tests.support.events import array_task, training_state
from tests.support.fake_commands import FakeRun


@pytest.fixture
def slurm(fake_run: FakeRun) -> Slurm:
    """A cluster with a default partition without GPUs, as many have it."""
    fake_run.on("sinfo", out="cpu*|c0|idle|(null)\ngpu|g0|idle|gpu:h100:8(S:0-1)\ngpu|g1|drain|gpu:h100:8\n")
    return Slurm(fake_run)


def check(slurm: Slurm, **said: object) -> None:
    cluster.check_cluster(resolve_settings(said, {}), {}, slurm)


def test_a_site_may_choose_the_partition(slurm: Slurm) -> None:
    check(slurm)


@pytest.mark.parametrize(
    ("said", "words"),
    [
        ({"partition": "cpu"}, "nodes of partition cpu have at most 0 GPUs, but the run requests 8"),
        ({"gpus_per_node": 16}, "nodes of this cluster have at most 8 GPUs, but the run requests 16"),
        ({"partition": "h1000"}, "partition h1000 is not available .* cpu, gpu"),
        ({"partition": "gpu,h1000"}, "partition h1000 is not available"),
        ({"sbatch_flags": "--partition=h1000"}, "partition h1000 is not available"),
        ({"time_limit": "1day"}, "invalid time limit '1day': write one day as 1-00:00:00"),
    ],
)
def test_what_the_cluster_has_not_is_named(slurm: Slurm, said: dict[str, object], words: str) -> None:
    with pytest.raises(UsageError, match=words):
        check(slurm, **said)


def test_a_cluster_whose_slurm_knows_no_gpus_can_be_used(slurm: Slurm, fake_run: FakeRun) -> None:
    fake_run.on("sinfo", out="main*|n0|idle|(null)\nmain*|n1|idle|(null)\n")
    settings = resolve_settings({"replicas": 2}, {})
    said = [*cluster.cluster_warnings(settings, cluster.check_cluster(settings, {}, slurm), slurm)]
    assert said == [
        "Slurm has no GPUs configured, so the replica groups request whole nodes and assume 8 GPUs per node"
    ]
    with pytest.raises(UsageError, match="have at most 0 GPUs"):
        check(slurm, method="ddp")  # the groups on a node could not share its GPUs


def test_more_processes_than_gpus_are_refused_with_the_place_that_says_so(slurm: Slurm) -> None:
    """Otherwise each replica group would call one node after the other unfit. `--dry-run` prints this variable."""
    env = {"TFT_RANKS_PER_NODE": "8"}
    with pytest.raises(UsageError, match=r"is 8 \(\$TFT_RANKS_PER_NODE\), but the run requests 4 GPUs"):
        cluster.check_cluster(resolve_settings({"gpus_per_node": 4}, env), {}, slurm)
    cluster.check_cluster(resolve_settings({"device": "cpu"}, env), {}, slurm)
    cluster.check_cluster(resolve_settings({"method": "ddp", "gpus_per_node": 4}, env), {}, slurm)


def test_a_plugin_of_the_site_may_know_other_names(slurm: Slurm, fake_run: FakeRun) -> None:
    fake_run.on("scontrol", "show", "config", out="JobSubmitPlugins        = lua\n")
    check(slurm, partition="auto")


def test_a_slurm_that_cannot_be_asked_is_no_empty_cluster(slurm: Slurm, fake_run: FakeRun) -> None:
    with pytest.raises(UsageError, match="unset SLURM_CLUSTERS"):
        cluster.check_cluster(resolve_settings({}, {}), {"SLURM_CLUSTERS": "gpu"}, slurm)
    fake_run.on("sinfo", err="sinfo: fatal: Could not establish a configuration source", code=1)
    with pytest.raises(BlindError, match="in your sandbox shell"):
        check(slurm)


def test_a_wrong_account_or_qos_is_named_with_the_right_ones(
    slurm: Slurm, fake_run: FakeRun, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(os, "geteuid", lambda: 1000)
    monkeypatch.setattr(getpass, "getuser", lambda: "me")
    fake_run.on("scontrol", "show", "config", out="AccountingStorageEnforce = associations,limits,qos\n")
    fake_run.on("sacctmgr", out="llm|normal,high\nvision|normal\n")
    with pytest.raises(UsageError, match=r"account lm is not available .* llm, vision"):
        check(slurm, account="lm")
    with pytest.raises(UsageError, match=r"qos high is not available .* normal"):
        check(slurm, account="vision", qos="high")
    check(slurm, account="LLM", qos="high,normal")  # one of several, since Slurm 24.11
    fake_run.on("sacctmgr", "--noheader", "--parsable2", "show", "user", out="Operator\n")
    check(slurm, account="vision", qos="high")

    fake_run.on("sacctmgr", code=1, err="Access/permission denied")
    check(slurm, account="lm")


def advice(slurm: Slurm, **said: object) -> str:
    settings = resolve_settings({"partition": "gpu", "replicas": 1, **said}, {})
    return "; ".join(cluster.cluster_warnings(settings, cluster.eligible_nodes(settings, slurm), slurm))


def test_more_groups_than_nodes_are_named(slurm: Slurm) -> None:
    assert advice(slurm) == ""
    assert "can fit 1 replica group: 2 replica groups will wait" in advice(slurm, replicas=3)


def test_a_short_time_limit_is_named_also_if_it_is_that_of_the_partition(slurm: Slurm, fake_run: FakeRun) -> None:
    assert "the time limit is 20:00, " in advice(slurm, time_limit="20:00")
    assert advice(slurm, time_limit="1:00:00") == ""
    fake_run.on("scontrol", "--oneliner", out="PartitionName=gpu DefaultTime=00:15:00 MaxTime=1-00:00:00")
    assert "the time limit of the partition is 00:15:00, " in advice(slurm)
    fake_run.on("scontrol", "--oneliner", out="PartitionName=gpu DefaultTime=NONE MaxTime=1-00:00:00")
    assert advice(slurm) == ""


@pytest.mark.parametrize(
    ("limit", "expected"),
    [("30", 30), ("30:30", 30.5), ("1:30:00", 90), ("1-12", 36 * 60), ("1-0:30:00", 1470), ("UNLIMITED", math.inf)]
    + [(wrong, None) for wrong in ("1day", "", "24h", "1:2:3:4")],
)
def test_a_time_limit_is_read_as_slurm_reads_it(limit: str, expected: float | None) -> None:
    assert time_limit_minutes(limit) == expected


@pytest.mark.parametrize(
    ("reason", "is_final", "word"),
    [
        ("PartitionTimeLimit", True, "--time-limit"),
        ("AssocMaxWallDurationPerJobLimit", True, "--time-limit"),
        ("QOSMaxCpuMinutesPerJobLimit", True, "--time-limit"),
        ("QOSMaxGRESPerJob", True, "partition"),
        ("AssocMaxNodePerJobLimit", True, "partition"),
        ("QOSMinGRES", True, "partition"),
        ("MaxMemPerLimit", True, "--mem"),
        ("InvalidQOS", True, "--qos"),
        ("Job's QOS not permitted to use this partition (gpu allows high,low not normal)", True, "--qos"),
        ("Job's account not permitted to use this partition (gpu allows llm not vision)", True, "--account"),
        ("Reservation h100 was deleted", True, "--reservation"),
        ("DependencyNeverSatisfied", True, "--dependency"),
        ("AssocGrpCPUMinutesLimit", False, "used up"),
        ("QOSGrpGRESMinutes", False, "used up"),
        ("PartitionDown", False, "closed"),
        ("JobArrayTaskLimit", False, "ArrayTaskThrottle"),
        ("uid 1000 not in group permitted to use this partition (gpu). groups allowed: llm", True, "--account"),
    ],
)
def test_a_reason_that_does_not_pass_comes_with_what_helps(reason: str, is_final: bool, word: str) -> None:
    found = find_blocker(reason)
    assert found is not None
    assert (found.is_permanent, word in found.advice) == (is_final, True)


@pytest.mark.parametrize(
    "reason",
    ["None", "Priority", "Resources", "BeginTime", "Licenses", "ReqNodeNotAvail, UnavailableNodes:w1", "Prolog"],
)
def test_other_reasons_pass(reason: str) -> None:
    assert find_blocker(reason) is None
    assert not is_aggregate_limit(reason)


@pytest.mark.parametrize(
    "reason",
    ["QOSMaxGRESPerUser", "QOSMaxJobsPerUserLimit", "AssocMaxJobsLimit", "AssocGrpGRES", "AssocGrpCPURunMinutesLimit"],
)
def test_a_group_may_wait_for_the_end_of_its_own_run(reason: str) -> None:
    jobs = [array_task(0, "RUNNING"), array_task(1, "PENDING", reason)]
    (finding,) = diagnose(Snapshot(state=training_state(), now=111.0, slurm=ClusterStatus(1.0, jobs)))
    assert "until this run finishes" in finding.message
    assert diagnose(Snapshot(state=training_state(), now=111.0, slurm=ClusterStatus(1.0, jobs[1:]))) == []


def test_a_reason_of_one_partition_says_nothing_of_the_others(fake_run: FakeRun) -> None:
    fake_run.on("squeue", out="60|60|0|PENDING||N/A|(null)|h100,short|PartitionTimeLimit\n")
    slurm = Slurm(fake_run)
    cluster.wait_and_check_pending_reasons(slurm, 60, print)
    assert diagnose(Snapshot(state=training_state(), now=111.0, slurm=ClusterStatus(1.0, slurm.jobs(60)))) == []
