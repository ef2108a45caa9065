"""What released versions have stored opens in this one, whole.

``tests/formats/N.tar.xz`` is a small run in format N: its folder, its checkpoint, and the token files that it has
read. Format 1 is that of version 1.0. Format 2 is that of version 1.1: the run is the second phase of a training, with
a mix of two datasets. ``2-command.tar.xz`` is a run of a torchrun command, which has lost a rank, as version 1.3 stores
it. In ``2-command-kept.tar.xz``, of version 1.4, the script has begun anew, and the run has kept its checkpoint.
"""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from launcher.own_command.saved_checkpoints import latest_save
from tests.support.paths import REPOSITORY
from tests.support.recorded_logs import unpack
from tests.support.workspace import Terminal, Workspace

#: Losses of the next two steps, as the version that has stored the run goes on. They depend on everything that it has
#: stored: weights, optimizer, learning rate, and the place in the data.
NEXT = {"1": [7.95546, 8.13856], "2": [8.51584, 8.08724]}


@pytest.fixture
def old(number: str, workspace: Workspace, tmp_path: Path) -> Workspace:
    """A clone of this version in which an earlier one has trained."""
    root = tmp_path / "clone"
    root.mkdir()
    for name in ("launcher", "configs", "slurm", *(script.name for script in REPOSITORY.glob("*.sh"))):
        (root / name).symlink_to(REPOSITORY / name)
    unpack(REPOSITORY / "tests" / "formats" / f"{number}.tar.xz", root)
    return Workspace(root, {**workspace.env, "TFT_DEVICE": "cpu"})


@pytest.mark.timeout(300)
@pytest.mark.parametrize("number", NEXT)
def test_a_run_of_an_earlier_version_goes_on(number: str, old: Workspace, tmp_path: Path) -> None:
    (run,) = [path.name for path in old.outputs.torchft.glob("tft-*")]
    assert json.loads(old.launcher("monitor", run, "--once", "--json"))["step"] == 20
    assert old.launcher("report", run).strip().endswith("report.html")

    terminal = Terminal(old, tmp_path / "terminal", "--resume", run, "--replicas=1", "--", "--training.steps=22")
    assert terminal.process.wait(200) == 0, terminal.text
    events = map(json.loads, terminal.run().events(0).read_text().splitlines())
    losses = {event["step"]: event["loss"] for event in events if event["kind"] == "metrics"}
    assert list(losses) == [21, 22], "it goes on where the earlier version has stopped"
    assert list(losses.values()) == pytest.approx(NEXT[number], rel=1e-4)


@pytest.mark.parametrize("number", ["2-command"])
def test_a_command_of_an_earlier_version_is_read(old: Workspace) -> None:
    (run,) = [path.name for path in old.outputs.torchft.glob("tft-*")]
    found = json.loads(old.launcher("monitor", run, "--once", "--json"))
    assert (found["step"], found["replicas"][0]["state"], len(found["incidents"])) == (60, "DONE", 1)
    assert old.launcher("report", run).strip().endswith("report.html")


@pytest.mark.parametrize("number", ["2-command-kept"])
def test_a_checkpoint_that_an_earlier_version_has_kept_is_found(old: Workspace) -> None:
    (run,) = [old.outputs.find(path.name) for path in old.outputs.torchft.glob("tft-*")]
    assert old.launcher("report", run.name).strip().endswith("report.html")

    record = run.rank_log_dir(0, 1) / "0.saved"
    record.write_text(record.read_text().replace("/home/me/project/outputs", str(old.root / "outputs")))
    newest = latest_save(run, 0, 3)
    assert (newest.step, Path(newest.checkpoint).name) == (60, "ckpt.pt")
    assert run.path / "kept" in Path(newest.checkpoint).parents


@pytest.mark.release  # a test above reads the same checkpoint, and tests/train/test_published_weights.py exports one
@pytest.mark.parametrize("number", NEXT)
def test_a_model_of_an_earlier_version_is_exported(number: str, old: Workspace) -> None:
    (run,) = [path.name for path in old.outputs.torchft.glob("tft-*")]
    old.launcher("export", run)
    assert (old.outputs.torchft / run / "export" / "step-20" / "config.json").is_file()
