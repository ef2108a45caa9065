"""A replica group takes over a lost lighthouse, but not one that a user has stopped."""

from __future__ import annotations

import time

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.lighthouse import LighthouseDir
from launcher.replica_group.lighthouse_link import POLL_INTERVAL_SECONDS
from launcher.replica_group.lighthouse_outage import TAKEOVER_SECONDS
from launcher.tracking.state.group_state import GroupState
from launcher.tracking.watcher import Watcher
from tests.production_cluster.cluster import Cluster, StartCluster, count_lines
from tests.support.invariants import run_violations
from tests.support.slurm_training import JOB_SCRIPT
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.timeout(1200)]

LIGHTHOUSE_UP = "launcher lighthouse up --detach"
SETTINGS = """
export TFT_MIN_STEP_SECONDS=1 TFT_STORAGE=file:///home/alice/bucket TFT_ON_ALERT='echo $ALERT_TEXT >>~/alerts'
export TFT_AFTER_CHECKPOINT='sleep 15; echo $STEP >>~/evaluated'
mkdir ~/bucket
"""


class Run:
    """A run of two replica groups, which uploads and evaluates its last checkpoint."""

    def __init__(self, cluster: Cluster, steps: int = 5000) -> None:
        self.cluster = cluster
        flags = f"--training.steps {steps} --checkpoint.enable --checkpoint.interval 5000"
        output = cluster.run(f"{SETTINGS}TFT_EXTRA_ARGS='{flags}' sbatch --parsable --array=0-1 {JOB_SCRIPT}")
        self.directory = cluster.outputs.run_for_array(int(output.split()[-1]))
        eventually(self.directory.manifest_path.exists, 180, "the run starts")
        self.lighthouse = LighthouseDir.for_run(self.directory, self.directory.manifest())
        self._watcher = Watcher.for_run(self.directory)
        self.groups = self._watcher.state.groups
        self.wait_for_steps(0, 1)

    def host(self) -> str:
        address = self.lighthouse.address()
        return address.host if address else ""

    def wait_for_takeover(self, old_host: str, seconds: float) -> int:
        """Wait until a group hosts the lighthouse on another machine, and return that group."""
        eventually(lambda: self.host() not in ("", old_host) and self.lighthouse.is_hosted(), seconds, "a takeover")
        return next(replica for replica, group in self.groups.items() if group.host == self.host())

    def wait_for_steps(self, *replicas: int) -> None:
        self._watcher.poll()
        step = self._watcher.state.step

        def is_training() -> bool:
            self._watcher.poll()
            groups = [self.groups[replica] for replica in replicas]
            return all(group.state is GroupState.TRAINING and group.step > step + 2 for group in groups)

        eventually(is_training, 240, f"groups {replicas} train", interval=0.5)

    def check_end(self) -> None:
        eventually(lambda: not self.cluster.queue(), 240, "the queue is empty", interval=2)
        step, _ = list_checkpoints(self.directory.checkpoints)[-1]
        home = self.cluster.home
        assert (home / "evaluated").read_text().split().count(str(step)) == 1
        assert (home / "bucket" / self.directory.name / f"checkpoint/step-{step}/.metadata").exists()
        assert self.lighthouse.address() is None
        assert run_violations(self.directory) == []


def test_run_survives_power_loss_and_reboot_of_login_node(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    run = Run(cluster)

    lost_at = time.monotonic()
    cluster.power_off("login-0")
    # Without a lighthouse, this change of members blocks group 0.
    cluster.run("scancel --batch --signal=USR1 1_1", on="login-1")
    run.wait_for_takeover("login-0", 90)
    run.wait_for_steps(0)
    pause = time.monotonic() - lost_at
    print(f"three more steps were committed {pause:.0f} s after the power loss")
    assert pause < 90
    run.wait_for_steps(0, 1)
    assert f"lighthouse: up on {run.host()}" in " ".join(cluster.run("launcher status", on="login-1").split())
    assert count_lines("now runs with its guardian", cluster.home / "alerts") == 1

    cluster.power_on("login-0")
    cluster.run(LIGHTHOUSE_UP)
    run.wait_for_steps(0, 1)
    assert run.host() == "login-0"

    cluster.log_out()  # A reboot also sends SIGTERM.
    host_group = run.wait_for_takeover("login-0", 90)
    run.wait_for_steps(0, 1)
    old_host, left_at = run.host(), time.monotonic()
    cluster.run(f"scancel --batch --signal=USR1 1_{host_group}")
    run.wait_for_takeover(old_host, 90)
    assert time.monotonic() - left_at < TAKEOVER_SECONDS, "a host that leaves must hand over without the timeout"
    run.wait_for_steps(0, 1)

    cluster.run("launcher cancel", timeout=300)
    run.check_end()


def test_last_checkpoint_is_processed_if_login_node_fails_just_before_the_end(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    run = Run(cluster, steps=25)

    cluster.power_off("login-0")

    run.check_end()
    assert cluster.job("1").split() == ["COMPLETED"] * 2


def test_requeued_lighthouse_job_is_taken_over_but_deliberate_stops_are_not(start_cluster: StartCluster) -> None:
    cluster = start_cluster(3, trainer=True, accounting=False)
    job = cluster.run("sbatch --parsable slurm/lighthouse.sbatch").split()[-1]
    run = Run(cluster)

    def check_stays_down(command: str) -> None:
        cluster.run(command)
        eventually(lambda: not run.host(), 60, "the lighthouse stops")
        time.sleep(5 * POLL_INTERVAL_SECONDS)  # A withdrawn lighthouse would be replaced at the next poll.
        assert run.lighthouse.latest_election().number == 1

    job_host = run.host()
    cluster.run(f"scontrol requeuehold {job}")
    run.wait_for_takeover(job_host, 90)
    check_stays_down("launcher lighthouse down --name job </dev/null")

    cluster.root(f"scontrol release {job}")
    eventually(lambda: run.host() == job_host, 120, "the job restarts")
    run.wait_for_steps(0, 1)
    check_stays_down(f"scancel {job}")


def test_login_node_that_loses_only_its_network_is_replaced(start_cluster: StartCluster) -> None:
    cluster = start_cluster(2, trainer=True, accounting=False)
    cluster.run(LIGHTHOUSE_UP)
    run = Run(cluster)

    cluster.cut_network("login-0")

    run.wait_for_takeover("login-0", 180)
    run.wait_for_steps(0, 1)
    eventually(lambda: not cluster.processes("login-0"), 90, "the old supervisor and guardian exit")
