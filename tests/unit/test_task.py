"""The entry of the job scripts: exit codes, and one line that says what is missing."""

from __future__ import annotations

import subprocess
import sys

import pytest

from launcher import task
from tests.support.paths import REPOSITORY


@pytest.mark.parametrize(
    ("words", "says"),
    [
        (["replica"], "error: not in a Slurm array"),
        (["replicas"], "invalid task mode: replicas; expected replica, classic or script"),
        (["script", "--"], "no script was given; submit with `sbatch"),
        (
            ["script", "--", ""],
            "no script was given; submit with `sbatch",
        ),  # `sbatch … "$SCRIPT"`, and SCRIPT is not set
        (["script", "--", "train.py"], "sbatch --array=0-3 slurm/replica-group.sbatch"),
    ],
)
def test_a_task_that_cannot_start_says_what_is_missing(
    capsys: pytest.CaptureFixture[str], words: list[str], says: str
) -> None:
    assert task.main(words) == 2
    assert says in capsys.readouterr().err


def test_a_task_starts_without_the_modules_of_the_command_line() -> None:
    code = (
        "import sys, launcher.task\n"
        "from launcher.replica_group import launcher_loop\n"
        "print(sorted({'typer', 'rich', 'torch', 'psutil', 'launcher.tools.drills'} & set(sys.modules)))"
    )
    argv = [sys.executable, "-c", code]
    done = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=60)
    assert done.stdout.strip() == "[]", done.stderr
