"""Four replica groups pass three real time limits, and each wave keeps restarting together despite failures."""

from __future__ import annotations

import time

import pytest

from launcher.common.events import read_events
from launcher.common.events.event_types import ExitEvent
from launcher.common.protocol.exit_causes import Cause
from launcher.common.timestamps import time_in
from tests.support.invariants import run_violations
from tests.support.slurm_training import start_run
from tests.support.waiting import eventually

pytestmark = [pytest.mark.release, pytest.mark.slurm, pytest.mark.timeout(1500)]

LIMIT_MINUTES = 5
#: The second wave leaves after half of this time. That must exceed the 30 s by which Slurm's signal may be early,
#: or a group of the first wave finds no other wave training, and keeps its own limit.
NOTICE = 70
#: Slurm signals a task up to 30 s early, and a group finishes its step before it leaves.
TOLERANCE = 45


def departures(run, replica):
    exits = [event for event in read_events(run.events(replica).read_bytes()) if isinstance(event, ExitEvent)]
    return [event.t for event in exits if event.cause == Cause.TIME_LIMIT.name]


def test_waves_restart_together_after_failures_and_extensions_but_not_after_a_long_wait(cluster, sandbox):
    shell = cluster.with_env(
        {"TFT_LIGHTHOUSE_HOST": "127.0.0.1", "TFT_MIN_STEP_SECONDS": "2", "TFT_TIME_LIMIT_NOTICE": str(NOTICE)}
    )
    options = [f"--time={LIMIT_MINUTES}", "--training.steps=100000"]
    slurm = sandbox.slurm()
    with start_run(shell, sandbox, tasks=4, submit=[*options, "--checkpoint.enable"]) as live_run:
        run = live_run.run

        def task(replica):
            return next(job for job in slurm.tasks(run) if job.task == replica)

        def seconds_left(replica):
            return slurm.end_time(task(replica).name) - time.time()

        def train_for_a_while(replica):
            eventually(lambda: seconds_left(replica) < 200, 60 * LIMIT_MINUTES, "100 s have passed", interval=2)

        def has_restarted(replica, count):
            left_at, job = departures(run, replica)[count - 1 :], task(replica)
            return left_at and job.state == "RUNNING" and time_in(job.start) > left_at[0] - 1

        def wait_for_restart(wave, count):
            what = f"groups {wave} have passed {count} limits"
            eventually(lambda: all(has_restarted(each, count) for each in wave), 400, what, interval=3)
            times = [departures(run, each)[count - 1] for each in wave]
            assert max(times) - min(times) < TOLERANCE

        try:
            live_run.wait_for_full_quorum()
            train_for_a_while(0)
            node = task(2).node
            slurm.set_node_state(node, "DOWN", "test")
            try:
                eventually(lambda: task(2).state == "RUNNING" and task(2).node != node, 60, "group 2 has moved")
            finally:
                slurm.set_node_state(node, "RESUME")
            assert seconds_left(2) > seconds_left(0) + 2 * TOLERANCE
            wait_for_restart([0, 2], 1)
            wait_for_restart([1, 3], 1)

            train_for_a_while(3)
            slurm.requeue(task(1).name)
            wait_for_restart([0, 2], 2)
            wait_for_restart([1, 3], 2)

            # The first wave gets another minute, and group 3 waits for a node for longer than the notice.
            for replica in (0, 2):
                shell.sh("scontrol", "update", f"JobId={task(replica).name}", f"TimeLimit={LIMIT_MINUTES + 1}")
            extended_limit = min(slurm.end_time(task(replica).name) for replica in (0, 2))
            shell.sh("scontrol", "requeuehold", task(3).name)
            time.sleep(2 * TOLERANCE)
            slurm.release(task(3).name)
            wait_for_restart([0, 2], 3)
            wait_for_restart([1], 3)
            wait_for_restart([3], 3)

            assert min(departures(run, replica)[2] for replica in (0, 2)) > extended_limit - NOTICE - TOLERANCE
            assert departures(run, 3)[2] > departures(run, 1)[2] + TOLERANCE
            assert not live_run.state.weights.first_mismatch
            assert not run_violations(run)
            for replica in range(4):
                print(
                    f"group {replica} left after", [round(t - run.manifest().created) for t in departures(run, replica)]
                )
        finally:
            shell.launcher("cancel", "--now", run.name, timeout=120)
