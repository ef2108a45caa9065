"""A real supervisor starts a lighthouse for an array that it cannot serve itself."""

import os
import shutil

import pytest

from launcher.common.network import free_port
from launcher.config.settings import Settings
from launcher.lighthouse.process import start_lighthouse, stop_lighthouse
from launcher.lighthouse.registry import LighthouseDir
from launcher.lighthouse.task_claim import claim_lighthouse
from launcher.run.directory import Outputs
from launcher.run.guardian_heartbeat import is_guardian_running
from launcher.slurm.commands import Slurm
from tests.support.waiting import eventually


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # The supervisor is detached.
def test_array_with_other_outputs_gets_a_lighthouse_and_a_guardian_from_the_running_one(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for command in "squeue", "scontrol":  # Without Slurm's response, the guardian waits for its run.
        (tmp_path / command).symlink_to(shutil.which("false"))
    monkeypatch.setenv("PATH", f"{tmp_path}:{os.defpath}")
    first = LighthouseDir(Outputs(tmp_path / "outputs").lighthouses / "first")
    scratch = Outputs(tmp_path / "scratch")
    scratch.run_for_array(51).path.mkdir(parents=True)  # The job script does this.
    second = LighthouseDir(scratch.lighthouses / "tft-51")
    start_lighthouse(["lighthouse", "up", "--name=first", "--host=127.0.0.1", f"--port={free_port()}"], first)
    try:
        settings = Settings(outputs=scratch.root, start_wait=0)
        urls = {claim_lighthouse(settings, 51, "hsdp", "", Slurm())[0] for _ in range(2)}

        assert urls == {second.address().url} != {first.address().url}
        assert second.address().with_run
        eventually(lambda: is_guardian_running(scratch.run_for_array(51)), 60, "the guardian starts")
    finally:
        stop_lighthouse(first)
        stop_lighthouse(second)
