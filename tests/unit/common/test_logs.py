"""The streams of the loggers, and the debug level."""

import os
import re
import subprocess
import sys

from launcher.node.exit_diagnosis import read_last_error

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


def run_program(tmp_path, program=PROGRAM, **env):
    env = {**os.environ, "PATH": str(tmp_path), "WANDB_API_KEY": "hunter2", **env}
    return subprocess.run(
        [sys.executable, "-c", program], env=env, capture_output=True, text=True, timeout=60, check=True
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


def test_errors_that_ranks_and_nodes_ignore_are_shown_but_not_blamed_for_an_exit(tmp_path):
    (tmp_path / "broken.py").write_text("raise ValueError('first\\nRuntimeError: second')")
    program = f"""
import sys
sys.path.append({str(tmp_path)!r})
print("the real cause", file=sys.stderr)
import launcher.train.preload
from launcher.node.hangs.rank_stacks import bytes_written
bytes_written(0)
"""
    output = run_program(
        tmp_path, program, TFT_DEBUG="1", TFT_PRELOAD='["broken"]', TFT_NODE_ADDRESS="127.0.0.1"
    ).stderr
    assert "ignored ValueError at preload.py" in output
    assert "ignored FileNotFoundError at rank_stacks.py" in output
    (tmp_path / "0.log").write_text(output)
    assert read_last_error(tmp_path / "0.log") == "the real cause"
