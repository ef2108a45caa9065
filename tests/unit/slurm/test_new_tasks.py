"""A replacement has the environment, the job script and the current requests of the task that it replaces."""

from __future__ import annotations

import json
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from subprocess import CompletedProcess

import pytest

from launcher.common.errors import KitError
from launcher.config.settings import Settings
from launcher.node.task_context import TaskContext
from launcher.replica_group.guardian_requests import resubmit
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm
from launcher.slurm.new_tasks import submit_replacements
from tests.simulation.slurm_model import SlurmModel

ENV = {"MY_TOKEN": "secret", "TFT_TIME_LIMIT_NOTICE": "1800", "SLURM_JOB_ID": "51"}


class Cluster(SlurmModel):
    """A cluster with three running tasks of job 50, which records each submission's arguments and script."""

    def __init__(self) -> None:
        super().__init__(nodes=3, now=0.0, job_ids=range(60, 70), epilog_seconds=1)
        self.submissions: list[tuple[Sequence[str], str]] = []
        self.submit(["--array=0,1,2", "--time=04:00:00", "jobs/job.sh"], {}, "user", 50)
        self.advance(1)

    def run_program(self, argv: Sequence[str], env: Mapping[str, str], folder: str | None) -> CompletedProcess[str]:
        if "batch_script" in argv:
            return CompletedProcess(argv, 0, "#!/bin/sh\n#SBATCH --dependency=singleton\ntrain\n", "")
        if argv[0] != "sbatch":
            return self.run(argv)
        script = next(arg for arg in argv if arg.endswith("jobs/job.sh"))
        self.submissions.append((argv, Path(script).read_text()))
        return CompletedProcess(argv, 0, str(self.submit(argv[1:], env, "guardian")), "")


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Cluster:
    cluster = Cluster()
    monkeypatch.setattr("launcher.slurm.commands.run", cluster.run_program)
    return cluster


def test_replacement_tasks_of_plain_sbatch_share_one_array_and_keep_time_limit_signal(
    run: RunDir, cluster: Cluster
) -> None:
    submit_replacements(run, [1, 2], ENV, ["w1", "w2"], on_idle_nodes=False)
    ((argv, script),) = cluster.submissions
    assert {"--array=1,2", "--exclude=w1,w2", "--signal=B:USR2@1800", "--time=04:00:00"} < {*argv}
    assert script == "#!/bin/sh\ntrain\n"
    assert cluster.tasks[-1].env == {"MY_TOKEN": "secret", "TFT_TIME_LIMIT_NOTICE": "1800", "TFT_RUN": "tft-50"}


def test_each_replacement_task_inherits_current_time_limit_of_task_it_replaces(run: RunDir, cluster: Cluster) -> None:
    cluster.tasks[2].fields["TimeLimit"] = "01:00:00"
    submit_replacements(run, [1, 2], ENV, [], on_idle_nodes=False)
    assert [(task.name, task.fields["TimeLimit"]) for task in cluster.tasks[3:]] == [
        ("60_1", "04:00:00"),
        ("61_2", "01:00:00"),
    ]


@pytest.mark.parametrize("on_idle_nodes", [False, True])
def test_replacement_task_uses_recorded_sbatch_flags_except_those_that_delay_start(
    run: RunDir, cluster: Cluster, on_idle_nodes: bool
) -> None:
    flags = ["--array=0-2", "--hold", "--begin=22:00", "--dependency=afterok:1", "--time=9", "--no-kill"]
    record = {"flags": flags, "job": ["edited.sh", "train.py"], "environment": {}, "idle_flags": ["--overcommit"]}
    run.submission.write_text(json.dumps(record))
    submit_replacements(run, [1], ENV, [], on_idle_nodes=on_idle_nodes)
    ((argv, _),) = cluster.submissions
    current = ["--job-name=tft", "--time=04:00:00", "--array=1"]
    assert argv[2:-2] == ["--no-kill", *["--overcommit"] * on_idle_nodes, *current]
    assert argv[-1] == "train.py"


def test_submit_replacements_raises_if_every_task_to_replace_is_held_or_cancelled(
    run: RunDir, cluster: Cluster
) -> None:
    cluster.tasks[1].hold = "JobHeldAdmin"
    cluster.stop(cluster.tasks[2], "CANCELLED")
    with pytest.raises(KitError, match="held or has ended"):
        submit_replacements(run, [1, 2], ENV, [], on_idle_nodes=False)
    assert not cluster.submissions


def test_resubmit_copies_its_own_task_for_groups_without_one(run: RunDir, cluster: Cluster) -> None:
    cluster.tasks[0].fields["TimeLimit"] = "01:00:00"
    context = TaskContext(Settings(), run, run.manifest(), 0, ("w0",), "50_0", Slurm())
    assert not resubmit(context, {"replicas": [3, 4], "exclude": [], "own": True})["error"]
    ((argv, _),) = cluster.submissions
    assert {"--array=3,4", "--time=01:00:00"} < {*argv}


def test_resubmit_strips_venv_from_path_and_rejects_invalid_node_names(
    run: RunDir, cluster: Cluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", f"{sys.prefix}/bin:/conda/bin")
    context = TaskContext(Settings(), run, run.manifest(), 0, ("w0",), "50_0", Slurm())
    assert resubmit(context, {"replicas": [1], "exclude": []}) == {"error": ""}
    assert cluster.tasks[-1].env["PATH"] == "/conda/bin"
    assert "invalid node names" in resubmit(context, {"replicas": [1], "exclude": ["/a/file"]})["error"]
