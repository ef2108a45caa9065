"""After a failure during a save, `launcher run` changes no file, and never reports a wrong result as a success."""

from __future__ import annotations

import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY
from tests.support.workspace import Workspace

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]
TRAINERS = REPOSITORY / "tests/trainers"
JOB_SCRIPT = """
export MASTER_ADDR=127.0.0.1 MASTER_PORT=29517 WORLD_SIZE=2 GLOO_SOCKET_IFNAME=lo
RANK=0 LOCAL_RANK=0 python "$@" &
RANK=1 LOCAL_RANK=1 python "$@" && wait
"""


def launcher_run(workspace: Workspace, folder: Path, *command: str | Path) -> tuple[int, str]:
    """Return the exit code and the output of `launcher run` in ``folder``."""
    result = subprocess.run(
        [sys.executable, "-m", "launcher", "run", *command],
        cwd=folder,
        env=workspace.env,
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=380,
        check=False,
    )
    return result.returncode, result.stdout


def run_style(workspace: Workspace, folder: Path, style: str) -> tuple[int, str]:
    return launcher_run(workspace, folder, "python", TRAINERS / "interrupted_styles.py", style)


@pytest.mark.parametrize("survivor", ["raises", "exits"])
def test_restart_from_shards_of_two_steps_stops(workspace: Workspace, tmp_path: Path, survivor: str) -> None:
    (tmp_path / "job.sh").write_text(JOB_SCRIPT)
    command = ("bash", "job.sh", TRAINERS / "overwrites_shards.py", "0", "before", survivor)
    code, log = launcher_run(workspace, tmp_path, *command)

    assert code != 0, log
    assert f"lacks a new version of {tmp_path}/shards/shard-0.pt" in log
    assert "shard-0.pt in place" in log, "the user was warned at the second save"
    assert "trained a step" not in log


def test_stop_of_one_rank_under_torchrun_is_not_retried(workspace: Workspace, tmp_path: Path) -> None:
    torchrun = ("python", "-m", "torch.distributed.run", "--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2")
    code, log = launcher_run(workspace, tmp_path, *torchrun, TRAINERS / "overwrites_shards.py", "1", "before", "raises")

    assert code != 0, log
    assert "every attempt would find the same files" in log
    assert log.count("rank 0 resumed from step") == 1


@pytest.mark.parametrize("style", ["counter_first", "average"])
def test_script_killed_inside_its_second_file_fails_as_without_the_kit(
    workspace: Workspace, tmp_path: Path, style: str
) -> None:
    """An old version of that file would let the script skip steps, or train with an old average."""
    code, log = run_style(workspace, tmp_path, style)

    assert code != 0, log
    assert "may be incomplete or outdated" in log
    assert "finished after" not in log


def test_final_model_stays_if_its_evaluation_crashes(workspace: Workspace, tmp_path: Path) -> None:
    import torch

    code, log = run_style(workspace, tmp_path, "final_model")

    assert code != 0, log
    assert torch.load(tmp_path / "model.pt")["step"] == 25


def test_run_continues_from_checkpoint_whose_validation_crashed(workspace: Workspace, tmp_path: Path) -> None:
    code, log = run_style(workspace, tmp_path, "validation")

    assert code == 0, log
    assert "finished after 30 updates" in log


def test_trainer_with_resume_from_checkpoint_true_skips_interrupted_save(workspace: Workspace, tmp_path: Path) -> None:
    code, log = run_style(workspace, tmp_path, "trainer")

    assert code == 0, log
    assert "skipping out/checkpoint-20" in log
    assert "under a new name" not in log
    assert json.loads((tmp_path / "out/checkpoint-30/trainer_state.json").read_text())["global_step"] == 30
