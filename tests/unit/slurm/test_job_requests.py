"""A job's sbatch flags are rebuilt from `scontrol show job`."""

from __future__ import annotations

import pytest

from launcher.slurm.commands import Slurm
from launcher.slurm.job_requests import sbatch_flags, with_current_requests, with_hidden_requests
from tests.support.fake_commands import FakeRun


@pytest.mark.parametrize("per_task", ["gres:gpu:2", "cpu=8,gres/gpu=2"])
def test_copy_of_a_task_keeps_its_gpus_per_task(per_task):
    assert sbatch_flags({"TresPerTask": per_task})[-2:] == ["--gpus-per-task=2", "--gpus-per-node="]


@pytest.mark.parametrize("gpus", ["gres:gpu:h100:4", "gres/gpu:h100:4", "gres/gpu:h100=4"])
def test_sbatch_flags_request_same_resources_as_existing_job(fake_run: FakeRun, gpus: str) -> None:
    scontrol_output = f"""JobId=2 ArrayJobId=1 ArrayTaskId=0 JobName=my run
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
    fake_run.on("scontrol", "show", "job", "1_0", out=scontrol_output)
    assert set(sbatch_flags(Slurm(fake_run).job_fields("1_0"))) == {
        *("--job-name=my run", "--nice=0", "--account=team", "--qos=low", "--time=1-00:00:00", "--partition=gpu"),
        *("--cpus-per-task=16", "--mem=0", "--constraint=ib&h100", "--exclusive", "--comment=a QOS=b"),
        *("--gpus-per-node=h100:4", "--gres=nvme:1"),
    }


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ({"OverSubscribe": "NO"}, ["--exclusive"]),
        ({"OverSubscribe": "USER"}, ["--exclusive=user"]),
        ({"OverSubscribe": "OK"}, []),
        ({"OverSubscribe": "NO", "Exclusive": "NO"}, []),
        ({"OverSubscribe": "NO", "Exclusive": "USER"}, ["--exclusive=user"]),
        ({"OverSubscribe": "NO", "Exclusive": "NODE"}, ["--exclusive"]),
        ({"OverSubscribe": "YES", "Exclusive": "NO"}, ["--oversubscribe"]),
        ({"SegmentSize": "4", "Prefer": "ib", "MinTmpDiskNode": "1G"}, ["--prefer=ib", "--segment=4", "--tmp=1G"]),
        ({"CpusPerTres": "gres/gpu:12", "CPUs/Task": "96"}, ["--cpus-per-gpu=12"]),
        ({"MemPerTres": "gres/gpu:900", "MinMemoryNode": "0"}, ["--mem-per-gpu=900"]),
        ({"MemPerTres": "gpu:200", "MinMemoryCPU": "1.50G"}, ["--mem-per-cpu=1536M"]),
        ({"MemPerTres": "gpu:200", "MinMemoryNode": "1.50T"}, ["--mem=1572864M"]),
        ({"Nice": "-5", "MinTmpDiskNode": "2.50G"}, ["--tmp=2560M"]),
    ],
)
def test_scontrol_sharing_and_per_gpu_resource_fields_convert_to_sbatch_flags(
    fields: dict[str, str], expected: list[str]
) -> None:
    assert sbatch_flags(fields) == [*expected, "--gpus-per-node="]


def test_current_slurm_job_fields_override_submitted_sbatch_flags_except_partition_list_and_resources() -> None:
    submitted = ["--time=4:00:00", "--partition=a,b", "--mem-per-cpu=1G", "--gres=gpu:8", "--no-kill", "--constraint=x"]
    job = {"TimeLimit": "02:00:00", "Partition": "b", "Reservation": "team", "MinMemoryNode": "0"}
    assert with_current_requests(submitted, {**job, "TresPerNode": "gres/gpu:8"}, "") == [
        *("--partition=a,b", "--mem-per-cpu=1G", "--gres=gpu:8", "--no-kill", "--time=02:00:00", "--reservation=team"),
        "--constraint=",
    ]


def test_replacement_flags_clear_reservation_in_batch_script_if_job_no_longer_has_one() -> None:
    assert "--reservation=" in with_current_requests([], {}, "#SBATCH --reservation=team\n")


def test_sbatch_command_line_supplies_constraint_and_memory_that_scontrol_hides() -> None:
    flags = with_hidden_requests(["--mem=0"], "sbatch -C h100 --prefer fast --mem-per-cpu=2G job.sh")
    assert with_current_requests(flags, {"Features": "fast"}, "") == [
        *("--constraint=h100", "--prefer=fast", "--mem-per-cpu=2G")
    ]


@pytest.mark.parametrize("deadline", ["2026-10-25T02:30:00+0100", "2026-10-25T02:30:00-0500", "2026-10-25T02:30:00"])
def test_deadline_loses_the_utc_offset_that_sbatch_cannot_parse(deadline: str) -> None:
    assert "--deadline=2026-10-25T02:30:00" in sbatch_flags({"Deadline": deadline, "OverSubscribe": "OK"})
