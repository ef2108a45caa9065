"""`submit` decides once whether its arguments are a command."""

import shlex
import subprocess
import sys

import pytest

from tests.support.paths import REPOSITORY


@pytest.mark.parametrize("arguments", ["lr=0.1 steps=5", "bash job.sh", "--lr 0.1"])
def test_script_gets_exactly_its_arguments(tmp_path, arguments):
    script = tmp_path / "train.py"
    script.touch()
    options = f"--dry-run --cluster local --device cpu --replicas 1 --outputs {tmp_path} --script {script}"
    argv = [sys.executable, "-m", "launcher", "submit", *shlex.split(f"{options} -- {arguments}")]
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=100, check=True)
    assert result.stdout == f"{script} {arguments}\n"
