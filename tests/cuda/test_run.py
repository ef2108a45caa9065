"""A whole run on torch's real allocator, FSDP2 and NCCL backend."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import Event, read_events
from launcher.run.directory import RunDir
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

OPTIONS = "configs/debug-cpu.toml", "--device=cuda", "--replicas=2", "--ranks-per-node=2"
FLAGS = (
    "--experimental.custom_import=tests.cuda.host_state",
    "--training.steps=5000",
    "--checkpoint.enable",
    "--checkpoint.interval=20",
    "--fault_tolerance.process_group_timeout_ms=60000",
)


def events(run: RunDir, replica: int, kind: str) -> list[Event]:
    path = run.events(replica)
    return [event for event in read_events(path.read_bytes()) if event.kind == kind] if path.exists() else []


def latest_step(run: RunDir, replica: int) -> int:
    return max((event.get("step") for event in events(run, replica, "metrics")), default=0)


def assert_no_fallback(run: RunDir) -> None:
    for replica in (0, 1):
        shared = [event for event in events(run, replica, "network") if event.get("groups") == 2]
        assert {(event.get("transport"), event.get("overlap")) for event in shared} == {("nccl", "taken")}
    for log in (*run.path.glob("*.out"), *run.path.rglob("*.log")):
        assert "warm-up failed" not in log.read_text()


@pytest.mark.timeout(1200)
def test_two_groups_overlap_heal_after_kill_save_and_cancel_without_fallback(shell: Workspace, tmp_path: Path) -> None:
    shell = shell.with_env({"TFT_MIN_STEP_SECONDS": "0.3"})
    terminal = Terminal(shell, tmp_path / "submit", *OPTIONS, "--", *FLAGS, python="python")
    try:
        run = terminal.run()
        eventually(lambda: latest_step(run, 0) > 2 and latest_step(run, 1) > 2, 240, "both groups train")
        assert_no_fallback(run)

        os.kill(events(run, 1, "start")[-1].get("pid"), signal.SIGKILL)
        heals = eventually(lambda: [each for each in events(run, 1, "heal") if each.get("step")], 240, "group 1 heals")
        eventually(lambda: latest_step(run, 1) > heals[0].get("step") + 2, 60, "the healed group trains")
        eventually(lambda: list_checkpoints(run.checkpoints), 120, "a checkpoint is saved")

        shell.sh("python", "-m", "launcher", "cancel", run.name, timeout=120)
        terminal.wait_for_exit(120)
    finally:
        if terminal.process.poll() is None:
            os.killpg(terminal.process.pid, signal.SIGINT)
            terminal.wait_for_exit(120)
        print(terminal.text)

    assert_no_fallback(run)
    assert max(step for step, _ in list_checkpoints(run.checkpoints)) == latest_step(run, 0)
    assert [len(events(run, replica, "exit")) for replica in (0, 1)] == [1, 2], "only the killed group may restart"
