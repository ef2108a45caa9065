"""The warnings about what Slurm gave a job, and the checks that a plain sbatch shares with `submit`."""

import pytest

from launcher.common.errors import UsageError
from launcher.config.settings import Settings
from launcher.preflight.job_record import job_warnings
from launcher.replica_group.join import join_run
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm
from launcher.task import check_and_create_run

RECORD = {"Requeue": "1", "TimeLimit": "08:00:00", "TimeMin": "N/A"}


@pytest.mark.parametrize(
    ("fields", "exported", "expected", "applies_to_conventional_job"),
    [
        ({"Requeue": "0"}, "ALL", "--requeue", True),
        ({"TimeLimit": "00:08:00"}, "A=1,ALL", "the time limit is 00:08:00", False),
        ({"TimeMin": "00:10:00"}, "all", "(--time-min) is 00:10:00", False),
        ({"TimeLimit": "UNLIMITED"}, "NONE", "--export=ALL", True),
        ({"TimeLimit": "Partition_Limit"}, "KEY=secret", "--export=ALL", True),
    ],
)
def test_each_problem_gets_one_warning(fields, exported, expected, applies_to_conventional_job):
    arguments = Settings(), RECORD | fields, {"SLURM_EXPORT_ENV": exported}
    (warning,) = job_warnings(*arguments)
    assert expected in warning
    assert "secret" not in warning
    assert any(job_warnings(*arguments, is_conventional=True)) == applies_to_conventional_job


@pytest.mark.parametrize(
    ("variables", "error"),
    [
        ({"SLURM_GPUS_ON_NODE": "4", "TFT_RANKS_PER_NODE": "8"}, "Each rank requires one GPU"),
        ({"SLURM_JOB_NUM_NODES": "2", "TFT_CONTAINER": "a.sif"}, "unavailable in an Apptainer container"),
    ],
)
def test_first_task_rejects_what_submit_rejects(tmp_path, variables, error):
    array = {"JOB_ID": "7", "TASK_ID": "0", "TASK_COUNT": "1", "TASK_MIN": "0", "TASK_MAX": "0"}
    env = {f"SLURM_ARRAY_{name}": value for name, value in array.items()} | {"TFT_OUTPUTS": str(tmp_path)}
    with pytest.raises(UsageError, match=error):
        join_run(Outputs(tmp_path).run_for_array(7), env | variables, Slurm(), check_and_create_run, ["train.py"])
