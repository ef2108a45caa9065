"""An update may change how commands send requests to a run's processes, because they use the run's copy of the kit."""

import shutil
import sys

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events.launcher_log import read_recent_events
from launcher.replica_group.attempt_progress import highest_trained_step
from tests.support.paths import REPOSITORY
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, create_workspace

pytestmark = [pytest.mark.release, pytest.mark.timeout(400)]
RENAMES = {'"ending.json"': '"cancelled.json"', '.lease"': '.mailbox"'}


def rename_requests(package):
    for old, new in RENAMES.items():
        paths = [path for path in package.rglob("*.py") if old in path.read_text()]
        assert paths, f"the kit no longer contains {old}"
        for path in paths:
            path.write_text(path.read_text().replace(old, new))


def test_stacks_and_cancel_reach_a_run_after_an_update_renamed_its_mailboxes(tmp_path, wandb_isolation):
    variables = {"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1", "TFT_MIN_STEP_SECONDS": "0.3"}
    shell = create_workspace(tmp_path, wandb_isolation).with_env(variables)
    package = shell.root / "launcher"
    package.unlink()
    shutil.copytree(REPOSITORY / "launcher", package, symlinks=True)

    flags = "--training.steps=100000", "--checkpoint.enable", "--checkpoint.interval=50000"
    terminal = Terminal(shell, tmp_path / "terminal", "configs/debug-cpu.toml", "--replicas=1", *flags)
    try:
        run = terminal.run()
        eventually(lambda: highest_trained_step(read_recent_events(run.events(0))) > 1, 120, "the run trains")
        rename_requests(package)

        assert ".py" in shell.launcher("stacks")
        shell.sh(sys.executable, "-c", "import launcher; launcher.find().cancel()", timeout=120)
        assert list_checkpoints(run.checkpoints)
    finally:
        terminal.process.kill()
        terminal.process.wait()
