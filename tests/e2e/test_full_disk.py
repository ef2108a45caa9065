"""Two replica groups of two ranks on a real file system that runs out of blocks or inodes."""

import os
import shutil
import signal
import subprocess
from contextlib import contextmanager

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.extras.object_storage.transfer import checkpoint_bytes
from launcher.tracking.watcher import load_run_state
from tests.support.privileges import NAMESPACES
from tests.support.waiting import eventually
from tests.support.workspace import Terminal

pytestmark = [pytest.mark.release, pytest.mark.needs(NAMESPACES), pytest.mark.timeout(600)]


@contextmanager
def run_on_small_disk(workspace, tmp_path, *flags):
    disk = workspace.outputs.torchft
    disk.mkdir(parents=True, exist_ok=True)
    workspace.sh("mount", "-t", "tmpfs", "-o", "size=200m,nr_inodes=20000", "tmpfs", str(disk))
    try:
        shell = workspace.with_env({"TFT_MIN_STEP_SECONDS": "0.5"})
        options = ("--device=cpu", "--replicas=2", "--ranks-per-node=2")
        saves = ("--checkpoint.enable", "--checkpoint.keep_latest_k=3")
        terminal = Terminal(shell, tmp_path / "terminal", "configs/debug-cpu.toml", *options, "--", *saves, *flags)
        run = terminal.run()
        try:
            yield terminal, run
        finally:
            remount(run, "size=200m,nr_inodes=20000")
            shell.launcher("cancel", "--now", run.name)
            terminal.wait_for_exit(60)
    finally:
        workspace.sh("umount", "--lazy", str(disk))


def remount(run, options):
    subprocess.run(["mount", "-o", f"remount,{options}", run.path.parent], check=True, timeout=60)


def leave_free(run, size):
    remount(run, f"size={shutil.disk_usage(run.path).used + int(size)}")


def test_saves_continue_to_the_last_step_with_room_for_three_and_a_half_checkpoints(workspace, tmp_path):
    with run_on_small_disk(workspace, tmp_path, "--checkpoint.interval=8", "--training.steps=44") as (terminal, run):
        first = run.checkpoints / "step-8"
        eventually(first.exists, 180, "the first checkpoint")
        leave_free(run, 2.5 * checkpoint_bytes(first))

        assert terminal.wait_for_exit(300) == 0, terminal.text
        assert sorted(path.name for path in run.checkpoints.iterdir()) == ["step-32", "step-40", "step-44"]
        assert "No space left on device" in run.log(0, "out").read_text()


def test_cancel_and_ctrl_c_keep_the_weights_until_there_is_room(workspace, tmp_path):
    with run_on_small_disk(workspace, tmp_path, "--training.steps=5000") as (terminal, run):
        eventually(lambda: load_run_state(run).step >= 5, 180, "the run trains", interval=2)
        disk = os.statvfs(run.path)
        remount(run, f"nr_inodes={disk.f_files - disk.f_ffree + 20}")
        workspace.sh("sh", "-c", f"cd {run.path}; seq 100 | xargs touch; true")
        assert "No space left on device" in workspace.launcher("cancel", run.name, code=1)
        step = load_run_state(run).step
        eventually(lambda: load_run_state(run).step > step + 3, 60, "the run keeps training", interval=2)

        remount(run, "nr_inodes=20000")
        leave_free(run, 1 << 20)
        error = workspace.launcher("cancel", run.name, code=1).splitlines()[-1]
        assert "No space left on device" in error
        assert "cancel --now" in error
        os.killpg(terminal.process.pid, signal.SIGINT)
        terminal.wait_for_output("could not save", 90)

        leave_free(run, 1 << 27)
        assert terminal.wait_for_exit(180) == 130, terminal.text
        assert [step for step, _ in list_checkpoints(run.checkpoints)] == [load_run_state(run).step]
