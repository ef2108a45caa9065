"""Compare the reported goodput and costs with this test's own clock, in real runs with each kind of failure.

The step time is fixed, and the step count comes from the program's output, so the reference uses no event.
"""

from __future__ import annotations

import contextlib
import json
import re
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from launcher.run.directory import RunDir
from launcher.tracking.watcher import Watcher
from tests.support.processes import rank_of
from tests.support.waiting import eventually
from tests.support.workspace import Terminal, Workspace

STEP_SECONDS = 1.0
TOLERANCE = 0.03
#: The clock sees a step only when it polls the logs, and includes the checkpoints that the run saves meanwhile.
COST_TOLERANCE_SECONDS = 2.5
#: A training loop that saves every tenth step, and crashes once between two checkpoints.
COMMAND = f"""
import os, time, torch
weight = torch.nn.Parameter(torch.zeros(1))
optimizer = torch.optim.Adam([weight])
first = 0
if resumed := os.path.exists("state.pt"):
    first, state = torch.load("state.pt")
    optimizer.load_state_dict(state)
for step in range(first + 1, 100000):
    time.sleep({STEP_SECONDS})
    weight.sum().backward()
    optimizer.step()
    print(f" step: {{step}} ", flush=True)
    if step % 10 == 0:
        torch.save((step, optimizer.state_dict()), "state.pt")
    if step == 16 and not resumed:
        os.kill(os.getpid(), 9)
"""


@contextlib.contextmanager
def frozen(run: RunDir, *replicas: int) -> Iterator[None]:
    """Suspend the ranks of these groups, and their launchers so that nothing restarts the ranks."""
    ranks = [rank_of(run, replica) for replica in replicas]
    launchers = [each for rank in ranks for each in rank.parents() if "launcher.task" in each.cmdline()]
    assert launchers
    for process in *launchers, *ranks:
        process.suspend()
    try:
        yield
    finally:
        for process in *ranks, *launchers:
            process.resume()


class TimedRun:
    """A local run, and the goodput that an observer with a clock calculates for it."""

    def __init__(self, shell: Workspace, terminal: Terminal) -> None:
        self.shell, self.run = shell, terminal.run()
        terminal.wait_for_output("launched (attempt 1)")
        self.launched_at = time.time()
        self.watcher = Watcher.for_run(self.run)

    def highest_step(self) -> int:
        logs = "".join(log.read_text() for log in self.run.path.glob("*.out"))
        return max(map(int, re.findall(r" step: +(\d+) ", logs)), default=0)

    def count_recoveries(self, replica: int) -> int:
        """Count how often a group has recovered without starting over from step 0."""
        self.watcher.poll()
        incidents = [incident for incident in self.watcher.state.incidents if incident.replica == replica]
        return sum(incident.recovered_at is not None and incident.recovered_at_step != 1 for incident in incidents)

    def train(self, steps: int) -> None:
        target = self.highest_step() + steps
        eventually(lambda: self.highest_step() >= target, 150, f"step {target}")

    def delay(self) -> float:
        """Return the clock's time minus the healthy time of all new steps, directly after a step."""
        self.train(1)
        return time.time() - self.highest_step() * STEP_SECONDS

    def reported_cost(self) -> float:
        incidents = json.loads(self.shell.launcher("monitor", self.run.name, "--once", "--json"))["incidents"]
        return sum(incident["time_lost_s"] for incident in incidents)

    def check_goodput(self, after: str) -> dict[str, float]:
        """Assert that the monitor agrees with the clock, and return its failure metrics."""
        output = self.shell.launcher("monitor", self.run.name, "--once", "--json")
        seconds = time.time() - self.launched_at
        expected = self.highest_step() * STEP_SECONDS / seconds
        failures: dict[str, float] = json.loads(output)["failures"]
        print(f"after {after}: clock {expected:.1%}, monitor {failures['goodput']:.1%}")
        assert failures["goodput"] == pytest.approx(expected, abs=TOLERANCE), after
        if self.run.manifest().is_plain_command:  # Only the command knows its number of ranks.
            assert failures["gpu_hours"] is None
            return failures

        hours = self.run.manifest().group_size * seconds / 3600  # Each group has one rank, and restarts in place.
        print(f"rank hours: clock {hours:.4f}, monitor {failures['gpu_hours']:.4f}")
        assert failures["gpu_hours"] == pytest.approx(hours, rel=2 * TOLERANCE), after
        assert failures["gpu_hours_lost"] == pytest.approx(hours * (1 - expected), abs=2 * TOLERANCE * hours), after
        return failures


@pytest.mark.release
@pytest.mark.timeout(600)
def test_reported_goodput_of_replica_groups_matches_wall_clock_after_faults(
    workspace: Workspace, tmp_path: Path
) -> None:
    shell = workspace.with_env(
        {"TFT_DEVICE": "cpu", "TFT_RANKS_PER_NODE": "1", "TFT_MIN_STEP_SECONDS": str(STEP_SECONDS)}
    )
    flags = ("--training.steps=100000", "--checkpoint.enable", "--checkpoint.interval=20")
    terminal = Terminal(shell, tmp_path / "terminal", "configs/debug-cpu.toml", "--replicas=2", "--", *flags)
    timed = TimedRun(shell, terminal)

    def recover_from(fault: Callable[[], object]) -> None:
        recoveries = timed.count_recoveries(1)
        cost = timed.reported_cost()
        delay = timed.delay()
        fault()
        eventually(lambda: timed.count_recoveries(1) > recoveries, 150, "replica 1 recovers")
        timed.train(3)
        delay = timed.delay() - delay
        cost = timed.reported_cost() - cost
        print(f"time lost: clock {delay:.1f} s, monitor {cost:.1f} s")
        assert cost == pytest.approx(delay, abs=COST_TOLERANCE_SECONDS)

    try:
        timed.train(23)
        with frozen(timed.run, 0, 1):
            time.sleep(10)
        timed.train(4)
        assert timed.check_goodput("a stall of all groups")["lost_to_detection_s"] > 7

        recover_from(rank_of(timed.run, 1).kill)
        timed.check_goodput("a lost group")
        recover_from(lambda: shell.launcher("drill", "hang", timed.run.name, "--replica=1", "--yes", timeout=150))
        timed.check_goodput("a hang")

        eventually(lambda: 5 <= timed.highest_step() % 20 <= 9, 60, "the run is between two checkpoints")
        recover_from(lambda: [rank_of(timed.run, replica).kill() for replica in (0, 1)])
        assert timed.check_goodput("a rollback")["lost_to_repeated_work_s"] > 4
    finally:
        shell.launcher("cancel", timed.run.name, "--now")
        terminal.process.kill()
        terminal.wait_for_exit(30)


@pytest.mark.release
@pytest.mark.timeout(300)
def test_reported_goodput_of_user_command_matches_wall_clock_after_rollback(
    workspace: Workspace, tmp_path: Path
) -> None:
    script = tmp_path / "train.py"
    script.write_text(COMMAND.replace("state.pt", str(tmp_path / "state.pt")))
    terminal = Terminal(workspace, tmp_path / "terminal", "--device=cpu", "--", sys.executable, str(script))
    timed = TimedRun(workspace, terminal)
    try:
        timed.train(30)
        assert timed.check_goodput("a rollback")["lost_to_repeated_work_s"] == pytest.approx(6, abs=1.5)
    finally:
        workspace.launcher("cancel", timed.run.name, "--now")
        terminal.process.kill()
        terminal.wait_for_exit(30)
