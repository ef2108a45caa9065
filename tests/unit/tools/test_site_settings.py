"""`launcher doctor` reports the site settings that weaken recovery."""

import pytest

from launcher.slurm.commands import Slurm
from launcher.tools import doctor
from launcher.tools.check_result import UNKNOWN, WARNING, CheckResult
from tests.support.fake_commands import FakeRun

#: Slurm's defaults, in the format of `scontrol show config`.
DEFAULTS = {
    "AuthInfo": "(null)",
    "JobRequeue": "1",
    "KillWait": "30 sec",
    "PrivateData": "none",
    "SchedulerParameters": "(null)",
    "TaskPluginParam": "(null type)",
}


def findings(fake_run: FakeRun, output: str) -> list[CheckResult]:
    fake_run.on("scontrol", "show", "config", out=output)
    return list(doctor.run_check("site settings", lambda: doctor.check_site_settings(Slurm(fake_run))))


@pytest.mark.parametrize(
    ("changes", "reported"),
    [
        ({}, []),
        ({"JobRequeue": "0"}, ["JobRequeue=0"]),
        ({"JobRequeue": "No"}, ["JobRequeue=0"]),
        ({"PrivateData": "accounts,usage,users"}, []),
        ({"PrivateData": "jobs,nodes,partitions"}, ["PrivateData=jobs", "PrivateData=nodes", "PrivateData=partitions"]),
        ({"KillWait": "60 sec"}, []),
        ({"KillWait": "180 sec"}, ["KillWait=180"]),
        ({"TaskPluginParam": "Cores,OOMKillStep"}, ["TaskPluginParam=OOMKillStep"]),
        ({"AuthInfo": "cred_expire=120"}, []),
        ({"AuthInfo": "socket=/run/munge,cred_expire=600"}, ["AuthInfo=cred_expire=600"]),
        ({"AuthInfo": "cred_expire=600", "SchedulerParameters": "requeue_delay=5"}, []),
        ({"SchedulerParameters": "bf_continue,requeue_delay=300"}, ["SchedulerParameters=requeue_delay=300"]),
    ],
)
def test_doctor_warns_once_for_each_problematic_slurm_setting(
    fake_run: FakeRun, changes: dict[str, str], reported: list[str]
) -> None:
    results = findings(fake_run, "".join(f"{key:<23} = {value}\n" for key, value in (DEFAULTS | changes).items()))

    assert [finding.check for finding in results] == reported
    assert all(finding.status == WARNING and finding.message and finding.advice for finding in results)
    assert len(fake_run.calls) == 1


def test_doctor_reports_unreadable_slurm_configuration_as_unknown(fake_run: FakeRun) -> None:
    assert [finding.status for finding in findings(fake_run, "")] == [UNKNOWN]
