"""The README's plain sbatch on a cluster with a queue, a quota and several login nodes."""

import json
from dataclasses import asdict

import pytest

from launcher.lighthouse import LighthouseDir
from tests.production_cluster.cluster import count_lines
from tests.support.invariants import run_violations
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

COMMIT = r'"committed": ?true'
OTHER_JOB = "#!/bin/sh\nsleep 3600\n"
LIGHTHOUSE_UP = "launcher lighthouse up --detach"


def test_run_finishes_despite_queue_reboot_and_power_loss_at_quota(start_cluster):
    cluster = start_cluster(3, trainer=True, SlurmdTimeout=60)
    cluster.root("sacctmgr --immediate modify qos normal set MaxTRESPerUser=gres/gpu=16")
    first = cluster.sbatch(OTHER_JOB, "--exclusive", "--qos=high", user="bob")
    second = cluster.sbatch(OTHER_JOB, "--exclusive", "--qos=high", "--nodes=2", user="bob")
    cluster.wait_for_state(f"{first},{second}", "RUNNING")
    profile = cluster.put("mine.yaml", "start_wait: 5\nmin_step_seconds: 1\nvariables: {FROM_PROFILE: 'yes'}\n")
    cluster.run(LIGHTHOUSE_UP)
    job = cluster.run(
        f"sbatch --parsable --array=0-1 {JOB_SCRIPT} --micro-batches-per-group auto --batch-schedule elastic "
        "--profile ~/mine.yaml --training.steps 180"
    )
    run = cluster.outputs.run_for_array(int(job))

    cluster.power_off("login-0")
    cluster.power_on("login-0")
    cluster.run(f"scancel {first}", user="bob")
    eventually(lambda: count_lines(COMMIT, run.events(0)), 300, "the first group trains")
    assert cluster.job(f"{job}_1") == "PENDING"
    profile.unlink()

    cluster.run(f"scancel {second}", user="bob")
    eventually(lambda: count_lines(COMMIT, run.events(1)) >= 3, 180, "the delayed group trains")
    (spare,) = set(cluster.workers) - set(cluster.job(job, "%N").split())
    cluster.power_off(cluster.job(f"{job}_1", "%N"))
    commits = count_lines(COMMIT, run.events(1))
    eventually(lambda: count_lines(COMMIT, run.events(1)) > commits, 240, "the group trains on the spare node")
    assert any(process.environ().get("FROM_PROFILE") for process in cluster.processes(spare))

    eventually(run.finished.exists, 300, "the run finishes")
    eventually(lambda: not {"RUNNING", "PENDING"} & set(cluster.queue("%T")), 180, "the tasks exit")
    status = json.loads(cluster.run("launcher status --json", on="login-1"))
    assert (status["step"], status["training"]["tokens"]) == (180, 180 * run.manifest().tokens_per_step)
    assert not run_violations(run)


def test_sbatch_and_submit_create_the_same_manifest(start_cluster):
    cluster = start_cluster(2, trainer=True)
    requests = "partition: gpu\naccount: team\nqos: normal\ntime_limit: 02:00:00\ngpus_per_node: 8\ngpu_type: h100\n"
    cluster.put("mine.yaml", f"{requests}keep_every: 2\non_alert: 'true'\nflags: --checkpoint.interval 2\n")
    arguments = "outputs/tiny.toml --profile ~/mine.yaml --sums bfloat16 -- --training.steps 4 --checkpoint.enable"
    cluster.run(LIGHTHOUSE_UP)
    cluster.run(LIGHTHOUSE_UP, on="login-1")

    cluster.run(f"launcher submit --replicas 1 {arguments}")
    cluster.run(f"sbatch --array=0 --time=120 --gpus-per-node=h100:8 {JOB_SCRIPT} {arguments}", on="login-1")
    eventually(lambda: not cluster.queue(), 300, "both runs finish")

    submitted, plain = (asdict(run.manifest()) for run in cluster.outputs.runs())
    assert plain["lighthouse_name"].startswith("login-1")
    for name in ("run", "array_job_id", "folder", "created", "lighthouse", "lighthouse_name"):
        del submitted[name], plain[name]
    assert plain == submitted
    assert cluster.job("1,2").split() == ["COMPLETED"] * 2
    assert not count_lines("mine.yaml requests", cluster.outputs.run_for_array(2).log(0, "err"))

    # The next job gets the ID of a run from last week.
    old = cluster.outputs.run_for_array(3)
    cluster.outputs.run_for_array(2).path.rename(old.path)
    for path in (old.manifest_path, old.record):
        stored = json.loads(path.read_text())
        path.write_text(json.dumps(stored | {"created": stored["created"] - 7 * 86400}))
    cluster.run(f"sbatch --array=0 {JOB_SCRIPT}")
    cluster.wait_for_state("3", "FAILED")
    assert "belongs to an earlier run" in old.last_error_line()


@pytest.mark.parametrize("is_preempted", [True, False], ids=["preempted", "cancelled"])
def test_only_a_user_who_cancels_the_lighthouse_job_forbids_the_takeover(start_cluster, is_preempted):
    cluster = start_cluster(1, PreemptMode="CANCEL", KillWait=30)
    job = cluster.run("sbatch --parsable --qos=low slurm/lighthouse.sbatch").split()[-1]
    lighthouse = LighthouseDir(cluster.outputs.lighthouses / "job")
    eventually(lighthouse.takeover_terms, 120, "the lighthouse starts")
    started = lighthouse.read_heartbeat()
    eventually(lambda: lighthouse.read_heartbeat() > started, 30, "the lighthouse writes a heartbeat")

    if is_preempted:
        cluster.sbatch(OTHER_JOB, "--exclusive", "--qos=high", user="bob")
    else:
        cluster.run(f"scancel {job}")

    eventually(lambda: lighthouse.address() is None, 120, "the lighthouse stops")
    assert (lighthouse.takeover_terms() is not None) == is_preempted
