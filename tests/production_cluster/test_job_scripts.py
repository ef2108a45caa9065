"""Differential test: each script in `job_scripts/` runs with and without `launcher run`, in three scenarios."""

from __future__ import annotations

import re
from dataclasses import dataclass
from pathlib import Path

import pytest

from launcher.replica_group.restart_policy import FailureRecord, load_failures
from launcher.run.directory import Outputs
from tests.production_cluster.cluster import Cluster, StartCluster
from tests.support.waiting import eventually

HERE = Path(__file__).parent
QUICK = ("head_address",)
SCRIPTS = [
    pytest.param(path, id=path.stem, marks=() if path.stem in QUICK else pytest.mark.release)
    for path in sorted(HERE.glob("job_scripts/*.sh"))
]
ALL_STEPS = [1, 2, 3, 4, 5, 6]


@dataclass(frozen=True)
class Outcome:
    """What a user sees after a job."""

    state: str
    steps: list[int]
    result: str | None


class Job:
    """One submission of a script, in a directory of its own."""

    def __init__(self, cluster: Cluster, name: str, script: str, trigger: str) -> None:
        self._cluster = cluster
        self.folder = cluster.put(f"{name}/job.sh", script).parent
        if trigger:
            cluster.put(f"{name}/{trigger}")
        options = "--parsable --exclusive --requeue --open-mode=append --output=job.log"
        self.id = cluster.run(f"cd ~/{name} && sbatch {options} job.sh").split()[-1]

    def nodes(self) -> list[str]:
        return self._cluster.root(f"scontrol show hostnames '{self._cluster.job(self.id, '%N')}'").split()

    def outcome(self) -> Outcome:
        self._cluster.wait_for_state(self.id, "COMPLETED|FAILED", 240)
        result = self.folder / "result"
        steps = [int(step) for step in (self.folder / "steps").read_text().split()]
        return Outcome(self._cluster.job(self.id), steps, result.read_text() if result.exists() else None)

    def failures(self) -> list[FailureRecord]:
        """Return the failures that the launcher recorded. The job must be a single run below its submit directory."""
        (run,) = Outputs(self.folder / "outputs").runs()
        return load_failures(run.lease_dir(0))


def submit_pair(cluster: Cluster, script: Path, trigger: str = "") -> tuple[Job, Job]:
    """Submit the script without and with `launcher run`."""
    text = script.read_text()
    plain, count = re.subn(r"(?m)^launcher run ", "", text)
    assert count == 1
    return Job(cluster, f"plain-{trigger}", plain, trigger), Job(cluster, f"launcher-{trigger}", text, trigger)


@pytest.mark.parametrize("script", SCRIPTS)
def test_job_script_gives_same_result_with_launcher_run_and_survives_killed_rank_only_with_it(
    start_cluster: StartCluster, script: Path
) -> None:
    cluster = start_cluster(nodes=8, accounting=False, AuthInfo="cred_expire=5")
    cluster.put("resumable_train.py", (HERE / "resumable_train.py").read_text())

    # The scenarios overlap to save time. In the first, the first node is lost and Slurm requeues the job.
    interrupted = submit_pair(cluster, script, "wait")
    healthy, killed = submit_pair(cluster, script), submit_pair(cluster, script, "kill")
    eventually(lambda: all((job.folder / "waiting").exists() for job in interrupted), 240, "both jobs reach step 3")
    lost = [job.nodes()[0] for job in interrupted]
    for node in lost:
        cluster.power_off(node)
    cluster.root(f"scontrol update NodeName={','.join(lost)} State=DOWN Reason=test")

    plain, launched = healthy
    expected = plain.outcome()
    assert (expected.state, expected.steps) == ("COMPLETED", ALL_STEPS)
    assert expected.result
    assert launched.outcome() == expected
    assert not launched.failures()

    plain, launched = killed  # Rank 1 is killed, on the second node.
    assert plain.outcome() == Outcome("FAILED", ALL_STEPS[:3], None)
    assert launched.outcome() == expected
    assert [failure.host for failure in launched.failures()] == launched.nodes()[1:]

    plain, launched = interrupted
    assert plain.outcome() == expected
    assert launched.outcome() == expected
    assert not launched.failures()

    for node in sorted({*cluster.workers} - {*lost}):
        assert not cluster.root("find /dev/shm /tmp -maxdepth 1 -name 'tft-ranks-*'", on=node)
