"""A lost mount or a suspension of one group does not stop the other group."""

import time

import pytest

from launcher.common.events.launcher_log import read_recent_events
from launcher.replica_group.attempt_progress import highest_trained_step
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(900)]

DATA = "/home/alice/data"
#: Shortens the retries, and turns a missing token file into the error that ``FAULT`` names.
FAULTY_MOUNT = """
import errno, os, time
import outputs.tiny_llama
from launcher.data import identity
from launcher.train.step import token_reader

token_reader.READ_TIMEOUT_SECONDS = 25

def on_mount(function):
    def call(*arguments):
        while os.environ["FAULT"] == "blocked" and not os.listdir("/home/alice/data"):
            time.sleep(1)
        if os.environ["FAULT"] == "stale" and not os.listdir("/home/alice/data"):
            raise OSError(errno.ESTALE, os.strerror(errno.ESTALE))
        return function(*arguments)
    return call

identity.VerifiedFile._open = on_mount(identity.VerifiedFile._open)
identity.token_files = on_mount(identity.token_files)
"""


def start_run(cluster, fault="", flags=""):
    (cluster.directory / "outputs" / "faulty_mount.py").write_text(FAULTY_MOUNT)
    cluster.run(f"cp -r outputs/assets/debug {DATA} && launcher lighthouse up --detach")
    job = cluster.run(
        f"FAULT={fault} TFT_MIN_STEP_SECONDS=0.5 sbatch --parsable --array=0-1 {JOB_SCRIPT} --training.steps=5000 "
        f"--training.dataset_path={DATA} --experimental.custom_import=outputs.faulty_mount "
        f"--fault_tolerance.process_group_timeout_ms=15000 {flags}"
    )
    run = cluster.outputs.run_for_array(int(job))
    eventually(lambda: min(steps(run, 0), steps(run, 1)) > 5, 300, "both groups train")
    return run


def steps(run, replica):
    return highest_trained_step(read_recent_events(run.events(replica)))


def events(run, replica, kind):
    return [event for event in read_recent_events(run.events(replica)) if event.kind == kind]


@pytest.mark.parametrize(("fault", "nodes"), [("missing", 3), ("stale", 3), ("blocked", 3), ("missing", 2)])
def test_group_leaves_node_that_has_lost_the_dataset(start_cluster, fault, nodes):
    cluster = start_cluster(nodes, trainer=True, accounting=False)
    run = start_run(cluster, fault)
    node = events(run, 1, "launch")[-1].host
    cluster.root(f"mount -t tmpfs none {DATA}", on=node)
    step = steps(run, 0)

    eventually(lambda: steps(run, 0) > step + 3, 60, "the other group continues")
    assert events(run, 1, "dropped_out")
    eventually(lambda: any(each.cause == "UNFIT_NODE" for each in events(run, 1, "exit")), 180, "the group leaves")
    if nodes == 2:
        cluster.root(f"umount {DATA}", on=node)

    eventually(lambda: steps(run, 1) > step + 3, 180, "the group trains again")
    assert (events(run, 1, "launch")[-1].host == node) == (nodes == 2)
    assert not events(run, 0, "exit")


def test_diloco_group_leaves_node_that_has_lost_the_dataset(start_cluster):
    cluster = start_cluster(3, trainer=True, accounting=False)
    run = start_run(cluster, "missing", "--method diloco --fault_tolerance.sync_steps=4")
    cluster.root(f"mount -t tmpfs none {DATA}", on=events(run, 1, "launch")[-1].host)
    syncs = steps(run, 0)

    eventually(lambda: steps(run, 1) > syncs + 3, 240, "the group trains again")
    assert events(run, 1, "exit")[0].cause == "UNFIT_NODE"
    assert not events(run, 0, "exit")


def test_suspended_groups_are_not_restarted(start_cluster):
    cluster = start_cluster(2, trainer=True, accounting=False)
    run = start_run(cluster)
    for job in (f"{run.array_job_id}_1", run.array_job_id):
        cluster.root(f"scontrol suspend {job}")
        time.sleep(45)  # This outlasts the guardian's timeout for a group without progress.
        cluster.root(f"scontrol resume {job}")
        step = steps(run, 0)
        eventually(lambda step=step: steps(run, 1) > step + 20, 120, "both groups train again")
        assert not events(run, 0, "exit") + events(run, 1, "exit")
