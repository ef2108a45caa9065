"""Whole runs on torch's real allocator, FSDP2 and NCCL backend, and on the real NCCL library."""

from __future__ import annotations

import contextlib
import os
import signal
from collections.abc import Iterator, Sequence
from pathlib import Path

import psutil
import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import Event, read_events
from launcher.run.directory import RunDir
from launcher.train.runtime.injected_faults import HANG_IN_DATA
from tests.cuda.libraries import INDUCTOR_ENV
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

pytestmark = pytest.mark.timeout(1200)

FLAGS = (
    "--experimental.custom_import=tests.cuda.host_state",
    "--training.steps=6000",
    "--checkpoint.enable",
    "--checkpoint.interval=20",
    "--fault_tolerance.process_group_timeout_ms=60000",
)
SEMI_SYNC_FLAGS = "--fault_tolerance.process_group=nccl", "--fault_tolerance.sync_steps=4"
STREAMING_FLAGS = "--fault_tolerance.num_fragments=2", "--fault_tolerance.fragment_sync_delay=1"


def events(run: RunDir, replica: int, kind: str) -> list[Event]:
    path = run.events(replica)
    return [event for event in read_events(path.read_bytes()) if event.kind == kind] if path.exists() else []


def latest_step(run: RunDir, replica: int) -> int:
    return max((event.get("step") for event in events(run, replica, "metrics")), default=0)


def count_commits(run: RunDir, replica: int, since: float = 0.0) -> int:
    return sum(event.get("committed") for event in events(run, replica, "commit") if event.t > since)


def late_heals(run: RunDir, replica: int) -> list[Event]:
    """Return the group's heals after its restart."""
    return [event for event in events(run, replica, "heal") if event.attempt > 1]


def assert_no_fallback(run: RunDir, groups: int) -> None:
    for replica in range(groups):
        shared = [event for event in events(run, replica, "network") if event.get("groups") > 1]
        assert {(event.get("transport"), event.get("overlap")) for event in shared} == {("nccl", "taken")}
    for log in (*run.path.glob("*.out"), *run.path.rglob("*.log")):
        assert "warm-up failed" not in log.read_text()


@contextlib.contextmanager
def train_and_cancel(
    shell: Workspace, folder: Path, *options: str, flags: Sequence[str], groups: int
) -> Iterator[RunDir]:
    """Yield a run in which all groups train, and cancel it afterwards."""
    arguments = "configs/debug-cpu.toml", "--device=cuda", f"--replicas={groups}", *options, "--", *FLAGS, *flags
    terminal = Terminal(shell, folder / "submit", *arguments, python="python")
    try:
        run = terminal.run()
        eventually(lambda: all(count_commits(run, each) > 2 for each in range(groups)), 240, "all groups train")
        assert_no_fallback(run, groups)
        yield run
        shell.sh("python", "-m", "launcher", "cancel", run.name, timeout=120)
        terminal.wait_for_exit(120)
    finally:
        if terminal.process.poll() is None:
            os.killpg(terminal.process.pid, signal.SIGINT)
            terminal.wait_for_exit(120)
        print(terminal.text)


def kill_heal_and_cancel(
    shell: Workspace, folder: Path, *options: str, flags: Sequence[str] = (), groups: int = 2
) -> RunDir:
    """Kill all groups but the first, let them heal, train and save, and check that nothing else has failed."""
    shell = shell.with_env({"TFT_MIN_STEP_SECONDS": "0.3"})
    victims = range(1, groups)
    with train_and_cancel(shell, folder, *options, flags=flags, groups=groups) as run:
        for victim in victims:
            os.kill(events(run, victim, "start")[-1].get("pid"), signal.SIGKILL)
        eventually(lambda: all(late_heals(run, each) for each in victims), 240, "the killed groups heal")
        healed_at = max(late_heals(run, each)[0].t for each in victims)
        eventually(lambda: all(count_commits(run, each, healed_at) > 2 for each in victims), 60, "they train again")
        eventually(lambda: list_checkpoints(run.checkpoints), 120, "a checkpoint is saved")

    assert_no_fallback(run, groups)
    exits = [len(events(run, replica, "exit")) for replica in range(groups)]
    assert exits == [1] + [2] * len(victims), "only the killed groups may restart"
    return run


def test_two_groups_overlap_heal_after_kill_save_and_cancel_without_fallback(shell: Workspace, tmp_path: Path) -> None:
    run = kill_heal_and_cancel(shell, tmp_path, "--ranks-per-node=2")
    assert max(step for step, _ in list_checkpoints(run.checkpoints)) == latest_step(run, 0)


def test_rank_that_hangs_while_its_peer_waits_in_nccl_is_identified_and_its_group_heals(shell, tmp_path):
    flags = ["--comm.trace_buf_size=20000"]  # The debug config disables the Flight Recorder, unlike those for GPUs.
    shell = shell.with_env({"TFT_MIN_STEP_SECONDS": "0.3"})
    with train_and_cancel(shell, tmp_path, "--ranks-per-node=2", flags=flags, groups=2) as run:
        (victim,) = (event for event in events(run, 1, "start") if event.rank == 1)
        os.kill(victim.get("pid"), HANG_IN_DATA)
        (hang,) = eventually(lambda: events(run, 1, "hang"), 300, "the hang is reported")
        eventually(lambda: late_heals(run, 1), 240, "the hung group heals")
    assert (hang.rank, hang.get("fault")) == (1, "ABSENT")
    assert "all_gather" in hang.get("text"), "the evidence must come from NCCL's Flight Recorder"
    assert len(events(run, 0, "exit")) == 1


def test_compiled_groups_with_default_workers_and_autotuning_heal_and_leave_no_process_behind(
    shell: Workspace, tmp_path: Path
) -> None:
    cache, home = tmp_path / "inductor", tmp_path / "home"
    home.mkdir()
    defaults = {name: value for name, value in shell.env.items() if name not in INDUCTOR_ENV}
    shell = Workspace(shell.root, defaults | {"TORCHINDUCTOR_CACHE_DIR": str(cache), "HOME": str(home)})
    flags = "--compile.enable", "--training.batch_schedule=elastic", "--comm.init_timeout_seconds=600"
    run = kill_heal_and_cancel(shell, tmp_path, "--ranks-per-node=2", flags=flags)

    assert max(step for step, _ in list_checkpoints(run.checkpoints)) == latest_step(run, 0)
    assert list(cache.rglob("*.best_config")), "Inductor did not autotune"
    last_build = max(kernel.stat().st_mtime for kernel in cache.rglob("*.cubin"))
    assert last_build < events(run, 1, "exit")[0].t, "the kill or the heal caused a compilation"
    assert not (home / ".triton").exists()

    def has_processes() -> bool:
        return any(process.info["cwd"] == str(shell.root) for process in psutil.process_iter(["cwd"]))

    eventually(lambda: not has_processes(), 60, "the compiler's workers exit")


@pytest.mark.parametrize(("method", "flags"), [("local-sgd", ()), ("diloco", STREAMING_FLAGS)])
def test_semi_sync_groups_heal_after_kill_over_nccl(
    shell: Workspace, tmp_path: Path, method: str, flags: Sequence[str]
) -> None:
    options = "--ranks-per-node=1", f"--method={method}"
    run = kill_heal_and_cancel(shell, tmp_path, *options, flags=(*SEMI_SYNC_FLAGS, *flags))
    assert late_heals(run, 1)[0].get("step") > 2


def test_three_groups_heal_from_the_fourth_in_waves(shell: Workspace, tmp_path: Path) -> None:
    shell = shell.with_env({"REJOIN_TOGETHER": "3", "REJOIN_FOLDER": str(tmp_path)})
    run = kill_heal_and_cancel(shell, tmp_path, "--ranks-per-node=1", groups=4)
    heals = {(event.get("source"), event.get("step")) for replica in (1, 2, 3) for event in late_heals(run, replica)}
    assert len(heals) == 1


def test_groups_interrupt_a_long_step_to_let_one_leave_without_failing_a_step(shell: Workspace, tmp_path: Path) -> None:
    flags = "--training.local_batch_size=1", "--training.global_batch_size=50", "--model.sizes.n_layers=1"
    shell = shell.with_env({"LEAVE_STEP": "4"})
    with train_and_cancel(shell, tmp_path, "--ranks-per-node=1", flags=flags, groups=3) as run:
        eventually(lambda: all(count_commits(run, each) > 5 for each in (0, 1)), 120, "the others repeat the step")
    assert_no_fallback(run, 3)
    assert events(run, 2, "leave")[0].get("step") == 4
    assert all(event.get("committed") for replica in range(3) for event in events(run, replica, "commit"))
    assert max(step for step, _ in list_checkpoints(run.checkpoints)) == latest_step(run, 0)
