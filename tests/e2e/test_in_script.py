"""Run `launcher run` inside a job script that is submitted with plain `sbatch`, on a real Slurm."""

from __future__ import annotations

import sys
from pathlib import Path

import pytest

from launcher.run.directory import Outputs
from launcher.tools.sandbox import Sandbox
from tests.support.waiting import eventually
from tests.support.workspace import Workspace

pytestmark = pytest.mark.slurm
#: The command crashes in the first attempt. In the second, task 0 waits until its node is lost, and task 1 finishes.
JOB = """#!/bin/bash
#SBATCH --array=0-1 --open-mode=append --export=ALL,NAME=mine
#SBATCH --output=%a.out
echo "the script of $NAME"
{python} -m launcher run bash -c 'echo started; cat; echo >>$0.starts
    [ $(wc -l <$0.starts) != 1 ] || exit 1
    [ $(wc -l <$0.starts) != 2 ] || [ $0 != 0 ] || exec sleep 100
    exit 0' $SLURM_ARRAY_TASK_ID <<END
its input
END
echo "its exit code: $?"
"""


@pytest.mark.timeout(120)
def test_launcher_run_restarts_command_after_crash_and_node_loss(
    cluster: Workspace, sandbox: Sandbox, tmp_path: Path
) -> None:
    slurm = sandbox.slurm()
    (tmp_path / "job.sh").write_text(JOB.format(python=sys.executable))
    (tmp_path / "launcher").symlink_to(cluster.root / "launcher")
    shell = Workspace(tmp_path, {**cluster.env, "TFT_ON_ALERT": f'echo "$ALERT_TEXT" >>{tmp_path}/alerts'})
    array = int(shell.sh("sbatch", "--parsable", "job.sh"))

    eventually(
        lambda: (tmp_path / "0.starts").is_file() and len((tmp_path / "0.starts").read_text()) == 2,
        40,
        "the command restarts",
    )
    assert f"tft-{array}_0" in shell.launcher("list")
    node = next(job.node for job in slurm.jobs(array) if job.task == 0)
    slurm.set_node_state(node, "DOWN", "test")
    eventually(lambda: not any(job.is_active for job in slurm.jobs(array)), 60, "both tasks end")
    slurm.set_node_state(node, "RESUME")

    attempt_lines, exit_lines = ["started", "its input"], ["its exit code: 0"]
    logs = [(tmp_path / f"{task}.out").read_text().splitlines() for task in (0, 1)]
    script_output = [
        [line for line in lines if line in {"the script of mine", *attempt_lines, *exit_lines}] for lines in logs
    ]
    header_lines = ["the script of mine"]
    assert script_output == [
        header_lines + 2 * attempt_lines + header_lines + attempt_lines + exit_lines,
        header_lines + 2 * attempt_lines + exit_lines,
    ], logs
    assert {run.name for run in Outputs(tmp_path / "outputs").runs()} == {f"tft-{array}_0", f"tft-{array}_1"}
    assert "lost" in (tmp_path / "alerts").read_text()
