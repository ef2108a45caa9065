"""The secrets of a user's command stay in one private file, also under `launcher run`, and out of previews."""

import os
import subprocess
import sys

import pytest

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
        run.finished.unlink()  # The requeue interrupts the command. A finished run goes only to an equal command.

    assert [path for path in tmp_path.rglob("*") if path.is_file() and b"HUSH" in path.read_bytes()] == [run.record]
    assert run.record.stat().st_mode & 0o777 == 0o600
    assert restore_command(run.manifest().on_alert, run) == ": HUSH-alert"


@pytest.mark.parametrize(
    "arguments",
    [
        "--explain -- sh train.sh",
        "--dry-run -- sh train.sh",
        "--dry-run --cluster local -- sh train.sh",
        "--dry-run -- bash job.sh",
    ],
)
def test_preview_prints_no_secret_of_a_command_but_its_other_arguments(tmp_path, arguments):
    (tmp_path / "train.sh").write_text("true\n")
    (tmp_path / "job.sh").write_text("#!/bin/bash\n#SBATCH --time=10\nexport API_KEY=HUSH-script\n")
    (tmp_path / "mine.yaml").write_text("device: cpu\nvariables: {DATA: 'https://me:HUSH-url@data.invalid'}\n")
    env = os.environ | {"PYTHONPATH": str(REPOSITORY), "TFT_ON_ALERT": ": 'HUSH'", "TFT_ENV": sys.prefix}
    submit = [sys.executable, "-m", "launcher", "submit", "--profile=mine.yaml", *arguments.split()]
    output = subprocess.check_output(
        [*submit, "--hub_token", "HUSH 'x'", "--eos_token", "END"],
        cwd=tmp_path,
        env=env,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=120,
    )
    assert "HUSH" not in output
    assert "TFT_ON_ALERT" in output
    if arguments.startswith("--dry-run"):
        assert "--hub_token '<tft-secret>' --eos_token END" in output
        assert "replace it before you run these commands" in output
