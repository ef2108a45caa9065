"""This version opens the runs that released versions stored.

``tests/formats/N.tar.xz`` contains a small run in format N: its run directory, its checkpoint and its token files.
Version 1.0 wrote format 1. Version 1.1 wrote format 2; that run is the second phase of a training, and mixes two
datasets. ``2-command.tar.xz`` is from version 1.3, and contains a torchrun command that lost a rank. In
``2-command-kept.tar.xz``, from version 1.4, the script restarted from scratch and the run kept its checkpoint.

Format 3 is that of a run whose batch is not fixed. Its sample has a mix of two datasets and steps of
three sizes. The sample of format 4 has two replica groups, a copied module and an alert command, but no ``port.key``.

``1.15.0.tar.xz`` contains three runs that version 1.15.0 stored on Slurm, without their copies of the kit: a plain
sbatch with arguments, a conventional job on two nodes, and a submitted run with ``--trainer torchtitan``.
``2.0.0.tar.xz`` contains the first two kinds and a compiled run, from torch 2.13. Zeros replace their keys.
``tests/recipes/test_resume.py`` resumes ``2.0.0-recipe.tar.xz``.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from launcher.extras.own_command.saves.saved_checkpoints import latest_save
from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import unpack
from tests.support.workspace import Terminal, Workspace

#: The losses of the next two steps when the version that stored the run resumes it. They depend on all stored state:
#: weights, optimizer, learning rate and data position.
NEXT_LOSSES = {"1": [7.95546, 8.13856], "2": [8.51584, 8.08724], "3": [3.69700, 3.72449], "4": [3.73077, 3.62756]}
NEXT_LOSSES_BY_RUN = {
    ("1.15.0", "tft-51551214"): [3.63710, 3.56780],
    ("1.15.0", "tft-51551215"): [3.73077, 3.62756],
    ("1.15.0", "tft-51551217"): [3.89803, 3.59577],
    ("2.0.0", "tft-54375619"): [3.63710, 3.56780],
    ("2.0.0", "tft-54375621"): [3.59191, 3.54425],
    ("2.0.0", "tft-54375622"): [3.73077, 3.62756],
}


@pytest.fixture
def old_workspace(format_name: str, workspace: Workspace, tmp_path: Path) -> Workspace:
    """A clone of this version that contains the outputs of a released version."""
    root = tmp_path / "clone"
    root.mkdir()
    for name in ("launcher", "configs", "slurm", *(script.name for script in REPOSITORY.glob("*.sh"))):
        (root / name).symlink_to(REPOSITORY / name)
    unpack(REPOSITORY / "tests" / "formats" / f"{format_name}.tar.xz", root)
    return Workspace(root, {**workspace.env, "TFT_DEVICE": "cpu"})


def open_and_resume(workspace, run, tmp_path):
    """Open a stored run of 20 steps, and return the losses of two more steps."""
    assert json.loads(workspace.launcher("monitor", run, "--once", "--json"))["step"] == 20
    assert workspace.launcher("report", run).strip().endswith("report.html")

    terminal = Terminal(workspace, tmp_path / "terminal", "--resume", run, "--replicas=1", "--", "--training.steps=22")
    assert terminal.wait_for_exit(200) == 0, terminal.text
    events = map(json.loads, terminal.run().events(0).read_text().splitlines())
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "metrics"}
    assert list(losses) == [21, 22], "the run must resume after the stored step"
    return list(losses.values())


@pytest.mark.timeout(300)
@pytest.mark.parametrize("format_name", NEXT_LOSSES)
def test_run_of_released_version_resumes_with_expected_losses(format_name, old_workspace, tmp_path):
    (run,) = [path.name for path in old_workspace.outputs.torchft.glob("tft-*")]
    assert open_and_resume(old_workspace, run, tmp_path) == pytest.approx(NEXT_LOSSES[format_name], rel=1e-4)


@pytest.mark.timeout(300)
@pytest.mark.parametrize(("format_name", "run"), NEXT_LOSSES_BY_RUN)
def test_slurm_run_of_released_version_resumes_with_expected_losses(format_name, run, old_workspace, tmp_path):
    expected = NEXT_LOSSES_BY_RUN[format_name, run]
    assert open_and_resume(old_workspace, run, tmp_path) == pytest.approx(expected, rel=1e-4)


@pytest.mark.parametrize("format_name", ["1.15.0"])
def test_run_of_torchtitans_trainer_is_not_replayed(old_workspace):
    output = old_workspace.launcher("submit", "--replay=tft-51551217", "--cluster=local", "--dry-run", code=2)
    assert "its result depends on its failures" in output


@pytest.mark.parametrize("format_name", ["2-command"])
def test_monitor_and_report_read_user_command_run_written_by_released_version(old_workspace: Workspace) -> None:
    (run,) = [path.name for path in old_workspace.outputs.torchft.glob("tft-*")]
    status = json.loads(old_workspace.launcher("monitor", run, "--once", "--json"))
    assert (status["step"], status["replicas"][0]["state"], len(status["incidents"])) == (60, "DONE", 1)
    assert old_workspace.launcher("report", run).strip().endswith("report.html")


@pytest.mark.parametrize("format_name", ["2-command-kept"])
def test_latest_save_finds_checkpoint_kept_by_released_version(old_workspace: Workspace) -> None:
    (run,) = [old_workspace.outputs.find(path.name) for path in old_workspace.outputs.torchft.glob("tft-*")]
    assert old_workspace.launcher("report", run.name).strip().endswith("report.html")

    record = run.rank_log_dir(0, 1) / "0.saved"
    record.write_text(record.read_text().replace("/home/me/project/outputs", str(old_workspace.root / "outputs")))
    latest = latest_save(run, 0, 3)
    assert (latest.step, Path(latest.checkpoint).name) == (60, "ckpt.pt")
    assert run.path / "kept" in Path(latest.checkpoint).parents


@pytest.mark.release  # The resume test already reads this checkpoint, and the trainer's tests cover the export.
@pytest.mark.parametrize("format_name", NEXT_LOSSES)
def test_export_command_accepts_checkpoint_of_released_version(format_name: str, old_workspace: Workspace) -> None:
    (run,) = [path.name for path in old_workspace.outputs.torchft.glob("tft-*")]
    old_workspace.launcher("export", run)
    assert (old_workspace.outputs.torchft / run / "export" / "step-20" / "config.json").is_file()
