"""The resume of a conventional job."""

from dataclasses import replace

import pytest

from launcher.config import flag_lists
from launcher.jobs.resume import REPLICATE_FIELD, resolve_run_settings
from tests.support.checkpoint_runs import run_with_checkpoints
from tests.support.runs import MANIFEST

JOB = replace(MANIFEST, extra_args=(f"--{REPLICATE_FIELD}=4",), lighthouse="")
FOUR_NODES = replace(JOB, is_conventional=True, group_size=1, nodes_per_group=4, ranks_per_group=32)


@pytest.mark.parametrize(
    ("manifest", "options", "job_nodes", "expected"),
    [
        (FOUR_NODES, {}, "", (1, 4, "4")),
        (FOUR_NODES, {"replicas": 4}, "", (4, 1, "1")),
        (FOUR_NODES, {"replicas": 2}, "", (2, 2, "2")),
        (FOUR_NODES, {"nodes_per_replica": 1}, "", (4, 1, "1")),
        (FOUR_NODES, {"replicas": 2, "flags": [f"--{REPLICATE_FIELD}=8"]}, "", (2, 2, "8")),
        (FOUR_NODES, {}, "8", (1, 8, "8")),
    ],
)
def test_resume_keeps_the_nodes_and_the_size_of_the_shards(tmp_path, manifest, options, job_nodes, expected):
    run = run_with_checkpoints(tmp_path, manifest)
    env = {"TFT_OUTPUTS": str(tmp_path), "SLURM_JOB_NUM_NODES": job_nodes}

    settings = resolve_run_settings(options, env, "", str(run.path), is_job_script=bool(job_nodes))

    degree = flag_lists.flag_value(flag_lists.flags_by_field(settings.flags)[REPLICATE_FIELD])
    assert (settings.replicas, settings.nodes_per_replica, degree) == expected


def test_replicate_degree_that_the_fewer_nodes_cannot_keep_becomes_one(tmp_path):
    run = run_with_checkpoints(tmp_path, replace(FOUR_NODES, extra_args=(f"--{REPLICATE_FIELD}=2",)))

    settings = resolve_run_settings({"nodes_per_replica": 1}, {"TFT_OUTPUTS": str(tmp_path)}, "", str(run.path))

    assert flag_lists.flag_value(flag_lists.flags_by_field(settings.flags)[REPLICATE_FIELD]) == "1"
