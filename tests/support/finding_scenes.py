"""One snapshot for each kind of finding."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from launcher.monitor.diagnosis.findings import FIRST_STEP_WARNING_SECONDS
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import ClusterStatus, Snapshot
from launcher.slurm import Node
from tests.support.events import commit, happen, job, others_wait, planned, quorum, training

NOW = 120.0


def seen(state: RunState, **more: Any) -> Snapshot:
    return Snapshot(state=planned(state, run="tft-77"), now=NOW, **more)


def told(kind: str, replica: int = 1, **fields: Any) -> Snapshot:
    state = training()
    happen(state, NOW - 1, kind, replica, **fields)
    return seen(state)


def differing() -> Snapshot:
    state = training()
    for replica in (0, 1):
        happen(state, NOW - 1, "weights", replica, step=4, rank=0, hash=f"{replica}")
    return seen(state)


def twice() -> Snapshot:
    state = training()
    quorum(state, NOW - 1, 0, 1, "1b", step=20)
    return seen(state)


def slow(ratio: float = 2.0, usual: float = 0.2) -> Snapshot:
    state = training(step_seconds=usual)
    for replica, seconds in ((0, usual), (1, usual * ratio)):
        for _ in range(5):
            happen(state, NOW - 1, "metrics", replica, busy_seconds=seconds)
    return seen(state)


def slower() -> Snapshot:
    """A disk became slow two minutes ago."""
    state = training()
    usual = {"read": 0.01, "compute": 0.5, "exchange": 0.1, "wait": 0.0, "save": 0.0, "other": 0.0}
    for t in range(-300, 1, 10):
        for replica in (0, 1):
            seconds = usual | ({"read": 0.9} if replica == 1 and t > -120 else {})
            happen(state, NOW + t, "weights", replica, step=1, rank=0, hash="a", seconds=seconds, host=f"w{replica}")
    return seen(state)


def lost_three_times() -> Snapshot:
    state = training()
    for number in range(3):
        t = NOW - 10 + 2 * number
        quorum(state, t, 0, step=20 + number)
        quorum(state, t + 1, 0, 1, step=20 + number)
        commit(state, t + 1.5, 20 + number, 0, 1)
    return seen(state, slurm=ClusterStatus(1.0, nodes={"w1": Node(name="w1", state="mix")}))


def stuck() -> Snapshot:
    """All groups fail in step 21. They go on from step 18, and come there again."""
    state = training()
    happen(state, 109.0, "checkpoint", 0, step=18)
    for number in range(1, 5):
        t = 110.0 + number
        for replica in (0, 1):
            happen(
                state,
                t,
                "exit",
                replica,
                attempt=number,
                code=1,
                reason="ValueError: token 99",
                next="restarted in place",
            )
            happen(state, t + 0.1, "launch", replica, attempt=number + 1, host=f"w{replica}")
        quorum(state, t + 0.2, 0, 1, step=18)
        commit(state, t + 0.3, 18, 0, 1)
        commit(state, t + 0.4, 19, 0, 1)
    return seen(state, slurm=ClusterStatus(1.0, nodes={name: Node(name=name, state="mix") for name in ("w0", "w1")}))


def still() -> Snapshot:
    state = training()
    state.last_event = 110.0
    return Snapshot(state=state, now=110.0 + 61)


def silent() -> Snapshot:
    """A torchrun command without a step for five minutes."""
    return Snapshot(state=planned(training(1), python="/mine/bin/python", lighthouse=""), now=110.0 + 301)


def read_often() -> Snapshot:
    read = [{"name": "mine", "share": 1.0, "tokens": 2000}]
    return seen(planned(training(), tokens_per_step=1000, datasets=read))  # 20 steps


def jumping() -> Snapshot:
    state = training()
    for step in range(60):
        happen(state, NOW - 1, "metrics", 0, step=step, loss=2.0 + step % 2 / 10 + 2 * (step > 56))
    return seen(state)


def late() -> Snapshot:
    state = planned(training(), storage="s3://lake/tft-77")
    for t, step in ((10.0, 5), (50.0, 10)):
        happen(state, t, "checkpoint", 0, step=step)
    happen(state, 20.0, "copied", None, step=5, address="s3://lake/tft-77")
    happen(state, 51.0, "copying", None, step=10, problem="no room is left")
    return seen(state)


def apart() -> Snapshot:
    """A script that was over before its second group had started."""
    state = planned(RunState(2), script="my_train.py")
    for t, replica in enumerate((0, 1), 100):
        happen(state, t, "launch", replica, attempt=1, host="w0")
        quorum(state, t, replica)
        happen(state, t, "exit", replica, attempt=1, code=0, reason="finished")
    return seen(state)


def unseen() -> Snapshot:
    """A command that trains in a way of its own."""
    state = planned(RunState(1), python="/mine/bin/python", lighthouse="")
    happen(state, 100.0, "launch", 0, attempt=1, host="w0")
    happen(state, 200.0, "metrics", 0, step=0, loss=2.5)
    return Snapshot(state=state, now=100.0 + FIRST_STEP_WARNING_SECONDS + 1)


def completing() -> Snapshot:
    """Group 1 exited at t=111, and its task is still COMPLETING at t=300."""
    state = training()
    happen(state, 111.0, "exit", 1, attempt=1, code=1, reason="was stopped by SIGTERM", next="requeued")
    quorum(state, 112.0, 0, step=20)
    task = replace(job(1, "COMPLETING"), node="w1")
    return replace(seen(state, slurm=ClusterStatus(300.0, [task])), now=300.0)


SCENES: dict[str, Callable[[], Snapshot]] = {
    "monitor_blind": lambda: seen(training(), read_errors={"Slurm": "timeout"}),
    "step_fails": stuck,
    "ended_early": lambda: seen(training(), has_ended=True),
    "checkpoint_failed": lambda: told("checkpoint", step=500, problem="[Errno 122] Disk quota exceeded"),
    "checkpoint_missing": lambda: seen(planned(told("checkpoint", step=15, problem="").state, keep_every=10)),
    "copies_late": late,
    "folder_moved": lambda: seen(
        training(), slurm=ClusterStatus(1.0, moved_from="/home/me/old/outputs/torchft/tft-50")
    ),
    "disk_full": lambda: seen(training(), slurm=ClusterStatus(1.0, disk_error="Disk quota exceeded")),
    "lighthouse_lost": lambda: seen(training(), lighthouse_error="Connection refused"),
    "replica_stalled": lambda: seen(others_wait(training(), 110.0, 0)),
    "replica_missing": lambda: Snapshot(state=training(), now=300.0, slurm=ClusterStatus(1.0, [job(0, "RUNNING")])),
    "quorum_stalled": still,
    "no_steps": silent,
    "steps_unknown": unseen,
    "started_over": lambda: told("anew", step=400, checkpoint="/out/model.pt"),
    "checkpoint_incomplete": lambda: told("incomplete", what="/out/40", place="/run/kept/incomplete/1/out/40"),
    "weights_differ": differing,
    "loss_nan": lambda: told("metrics", loss=float("nan")),
    "step_skipped": lambda: told("skipped", step=7, in_a_row=1, data="samples 37 to 42 of the run, from /data"),
    "never_met": apart,
    "second_copy": twice,
    "gpus_not_compared": lambda: told("comparison", step=0, off="replica groups 0 and 1 differ from themselves"),
    "hung_rank": lambda: told("held_up", text="rank 5 did not enter all_gather 812", fault="ABSENT"),
    "slow_rank": lambda: told("held_up", text="rank 5 on w1 is slow", fault="SLOW", rank=5, node="w1", gpu=5),
    "nccl_given_up": lambda: told("network", transport="gloo", nccl_given_up=True, nccl_problem="no route to host"),
    "overlap_given_up": lambda: told("network", overlap_given_up=True, overlap_problem="it makes a step 2.0% longer"),
    "idle_gpus": lambda: seen(planned(training(size=3), micro_batches=8, samples_per_step=64)),
    "straggler": slow,
    "slower": slower,
    "gpu_xid": lambda: told("xid", host="w1", gpu=3, xid=79),
    "gpu_throttled": lambda: told("gpu", host="w1", gpu=3, slowed=["hardware slowdown"]),
    "bad_node": lost_three_times,
    "clock_differs": lambda: seen(training(), clock_offsets={"a.log": 14400.0, "b.log": 14400.3}),
    "alerts_lost": lambda: told("on_alert", problem="exit code 22: see alerts.log"),
    "log_silent": lambda: seen(training(), logs_without_events=["a.log"]),
    "losses_unknown": lambda: seen(RunState(from_standalone_logs=True)),
    "loss_jump": jumping,
    "many_epochs": read_often,
    "never_starts": lambda: seen(training(), slurm=ClusterStatus(1.0, [job(1, "PENDING", "PartitionTimeLimit")])),
    "task_completing": completing,
    "held_by_slurm": lambda: seen(training(), slurm=ClusterStatus(1.0, [job(1, "PENDING", "JobHeldUser")])),
}
