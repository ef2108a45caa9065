"""The streams of the loggers, and the debug level."""

import os
import re
import subprocess
import sys

PROGRAM = """
import logging
from launcher.common.errors import KitError
from launcher.common.logs import ignore_errors, logger, plain_logger
from launcher.slurm.commands import Slurm

logging.basicConfig(level=logging.DEBUG)
logger.info("100% done")
plain_logger.info("plain")
logger.warning("careful")
with ignore_errors(KitError):
    Slurm().job_fields("7")
with ignore_errors(KitError):
    Slurm().submit_user_script(["--comment=hunter2"], ["job.sh", "--login", "swordfish"])
"""


def run_program(tmp_path, **env):
    env = {**os.environ, "PATH": str(tmp_path), "WANDB_API_KEY": "hunter2", **env}
    return subprocess.run(
        [sys.executable, "-c", PROGRAM], env=env, capture_output=True, text=True, timeout=60, check=True
    )


def test_default_level_writes_each_line_once_to_its_stream(tmp_path):
    result = run_program(tmp_path)
    assert re.fullmatch(r"\[[-\d]{10} [:\d]{8}\] 100% done\nplain\n", result.stdout)
    assert re.fullmatch(r"\[.{19}\] careful\n", result.stderr)


def test_debug_level_shows_commands_and_ignored_errors_without_secrets(tmp_path):
    result = run_program(tmp_path, TFT_DEBUG="1")
    assert "debug" not in result.stdout
    assert "running scontrol show job 7" in result.stderr
    assert "running sbatch --parsable --comment=… job.sh\n" in result.stderr
    assert "ignored MissingProgramError" in result.stderr
    assert not re.search("hunter2|swordfish", result.stderr)
