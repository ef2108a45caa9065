"""`launcher doctor` reads the site settings from a real slurmctld, as an ordinary user."""

import re
import subprocess

import pytest

from tests.production_cluster.cluster import ROOT, StartCluster

pytestmark = pytest.mark.release


def test_doctor_warns_about_slurm_settings_that_weaken_recovery(start_cluster: StartCluster) -> None:
    settings = {"JobRequeue": 0, "KillWait": 180, "AuthInfo": "cred_expire=600"}
    version = subprocess.check_output(["chroot", ROOT, "slurmctld", "-V"], text=True, timeout=60)
    if tuple(map(int, re.findall(r"\d+", version))) >= (24, 11):
        settings["TaskPluginParam"] = "OOMKillStep"
    cluster = start_cluster(accounting=False, PrivateData="jobs,nodes,partitions", **settings)

    output = cluster.run("launcher doctor --no-job -- torchrun --nnodes=2 ~/train.py", code=None)

    expected = {f"{key}={value}" for key, value in settings.items()}
    expected |= {"PrivateData=jobs", "PrivateData=nodes", "PrivateData=partitions"}
    assert set(re.findall(r"^warning +(\S+=\S+): .+\n +-> .+", output, re.MULTILINE)) == expected, output
