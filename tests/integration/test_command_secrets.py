"""`launcher run` has no record from a submission, and still keeps its command's secrets in one private file."""

import os
import subprocess
import sys

from launcher.monitor.exporters.event_commands import restore_command
from launcher.run.directory import Outputs
from tests.support.paths import REPOSITORY


def test_requeued_command_finds_its_run_and_its_alert_command(tmp_path):
    env = os.environ | {"PYTHONPATH": str(REPOSITORY), "SLURM_JOB_ID": "7", "TFT_ON_ALERT": ": HUSH-alert"}
    for count in "0", "1":
        command = ["sh", "-c", 'echo "${2#HU}"', "sh", "--hub_token", f"HUSH-{count}"]
        result = subprocess.run(
            [sys.executable, "-m", "launcher", "run", *command],
            cwd=tmp_path,
            env=env | {"SLURM_RESTART_COUNT": count},
            capture_output=True,
            text=True,
            timeout=120,
            check=True,
        )
        assert result.stdout == f"SH-{count}\n"
        assert "without the kit" not in result.stderr

    (run,) = Outputs(tmp_path / "outputs").runs()
    assert [path for path in tmp_path.rglob("*") if path.is_file() and b"HUSH" in path.read_bytes()] == [run.record]
    assert run.record.stat().st_mode & 0o777 == 0o600
    assert restore_command(run.manifest().on_alert, run) == ": HUSH-alert"
