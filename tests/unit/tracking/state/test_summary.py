"""The totals of a run and the cost of each failure, against a clock that the test keeps itself."""

from __future__ import annotations

import random

import pytest

from launcher.monitor.diagnosis.findings import diagnose
from launcher.monitor.display.run_metrics import exported_metrics, incident_costs, run_to_json
from launcher.tracking.state.run_state import RunState
from launcher.tracking.state.snapshot import Snapshot
from launcher.tracking.state.summary import summarize
from tests.support.events import add_event, with_manifest

GPUS = 8
TOKENS_PER_STEP = 1000
#: With this many micro-batches of one second, a step takes 2 s with three groups, 3 s with two and 6 s with one.
MICRO_BATCHES = 6


class ClockedRun:
    """A run of three groups that meters its time and its nodes as Slurm would, without reading its events."""

    def __init__(self) -> None:
        self.state = with_manifest(RunState(3), ranks_per_group=GPUS, tokens_per_step=TOKENS_PER_STEP)
        self.now = 1000.0
        self.step = self.highest_step = 0
        self.gpu_seconds = 0.0
        self.attempts = dict.fromkeys(range(3), 0)
        self.allocated: set[int] = set()
        self.members: set[int] = set()
        self.start(0, 1, 2)
        self.train(100)

    def wait(self, seconds: float) -> None:
        self.now += seconds
        self.gpu_seconds += seconds * GPUS * len(self.allocated)

    def log(self, kind: str, replica: int, **fields: object) -> None:
        add_event(self.state, self.now, kind, replica, attempt=self.attempts[replica], **fields)

    def form_quorum(self) -> None:
        members = [(replica, f"{replica}-{self.attempts[replica]}", self.step) for replica in sorted(self.members)]
        add_event(self.state, self.now, "membership", quorum_id=self.state.quorum.id + 1, members=members)

    def train(self, steps: int) -> None:
        for _ in range(steps):
            self.wait(MICRO_BATCHES / len(self.members))
            for replica in self.members:
                self.log("commit", replica, rank=0, step=self.step, committed=True, quorum_id=self.state.quorum.id)
            self.step += 1
            self.highest_step = max(self.highest_step, self.step)

    def start(self, *replicas: int, heal_seconds: float = 0.0) -> None:
        for replica in replicas:
            self.attempts[replica] += 1
            self.allocated.add(replica)
            self.log("launch", replica, host=f"w{replica}")
        if self.members:
            self.train(5)
        else:
            self.wait(30)
        self.members.update(replicas)
        self.wait(0.01)
        self.form_quorum()
        self.wait(heal_seconds)

    def crash(self, *replicas: int, after: float = 1.0, keeps_nodes: bool = False) -> None:
        self.wait(after)
        for replica in replicas:
            self.log(
                "exit", replica, code=1, reason="crashed", next="restarted in place" if keeps_nodes else "requeued"
            )
            self.members.remove(replica)
            if not keeps_nodes:
                self.allocated.remove(replica)
        if self.members:
            self.form_quorum()

    def validate(self, seconds: float) -> None:
        self.log("busy", min(self.members), what="validation")
        self.wait(seconds)
        self.log("busy", min(self.members), what="")

    @property
    def delay(self) -> float:
        """The clock's time minus the healthy time of all new steps."""
        return self.now - 2 * self.highest_step

    def costs(self) -> list[float | None]:
        return incident_costs(Snapshot(state=self.state, now=self.now), self.state.incidents)


@pytest.mark.parametrize("seed", range(10))
def test_cost_of_each_failure_and_gpu_hours_match_the_clock(seed: int) -> None:
    rng = random.Random(seed)
    run = ClockedRun()
    for _ in range(5):
        delay, known = run.delay, len(run.state.incidents)
        victims = rng.sample(range(3), rng.randint(1, 3))
        run.crash(*victims, after=rng.uniform(0.5, 60), keeps_nodes=rng.random() < 0.5)
        if run.members:
            run.train(rng.randint(1, 40))
        else:
            run.wait(rng.uniform(1, 600))
            run.step -= rng.randint(1, 30)
        run.start(*victims, heal_seconds=rng.uniform(0, 20))
        run.train(50)
        assert sum(run.costs()[known:]) == pytest.approx(run.delay - delay, abs=0.5)

    summary = summarize(run.state, run.now)
    assert summary.gpu_hours == pytest.approx(run.gpu_seconds / 3600)
    useful_gpu_seconds = run.highest_step * MICRO_BATCHES * GPUS
    assert summary.gpu_hours_lost == pytest.approx((run.gpu_seconds - useful_gpu_seconds) / 3600, rel=0.01)
    assert summary.tokens_per_second == pytest.approx(run.highest_step * TOKENS_PER_STEP / (run.now - 1000))


def test_failure_is_charged_with_slower_steps_but_not_with_a_validation_during_its_outage() -> None:
    run = ClockedRun()
    run.crash(2)
    run.train(30)
    run.validate(500)
    run.train(30)
    assert run.costs() == [pytest.approx(1 + 60, abs=1)]


def test_group_that_waits_in_the_queue_is_not_charged_with_the_hang_of_another() -> None:
    run = ClockedRun()
    run.crash(2)
    run.train(30)
    run.crash(1, after=300)
    run.train(1)
    assert run.costs() == [pytest.approx(1 + 30), pytest.approx(300 + 4)]


def test_cost_of_an_outage_grows_until_the_run_trains_again() -> None:
    run = ClockedRun()
    run.crash(0, 1, 2)
    run.wait(900)
    assert sum(run.costs()) == pytest.approx(901, abs=2)
    assert summarize(run.state, run.now).gpu_hours == pytest.approx(run.gpu_seconds / 3600)


def test_failure_before_the_first_step_has_no_cost_of_its_own() -> None:
    state = RunState(1)
    add_event(state, 10, "launch", 0, attempt=1)
    add_event(state, 20, "exit", 0, attempt=1, code=1, reason="crashed")
    add_event(state, 30, "launch", 0, attempt=2)
    for step in range(5):
        add_event(state, 40 + step, "commit", 0, rank=0, step=step, committed=True)
    assert incident_costs(Snapshot(state=state, now=44), state.incidents) == [None]


def test_resumed_run_counts_only_its_own_tokens() -> None:
    state = with_manifest(RunState(1), tokens_per_step=TOKENS_PER_STEP, initial_step=5000)
    add_event(state, 10, "launch", 0, attempt=1)
    for step in range(10):
        add_event(state, 21 + step, "commit", 0, rank=0, step=5000 + step, committed=True)
    summary = summarize(state, 30)
    assert (summary.steps_per_second, summary.tokens_per_second) == (0.5, 500)


@pytest.mark.parametrize("ending", ["cancel", "scancel", "give up", "finish"])
def test_ended_run_has_the_same_figures_in_its_json_and_in_the_exporters_at_any_later_time(ending: str) -> None:
    run = ClockedRun()
    if ending == "cancel":
        add_event(run.state, run.now, "cancel")
    run.wait(8)
    exits = {"code": 1, "reason": "was stopped by SIGTERM"}
    if ending == "give up":
        exits["next"] = "given up"
    for replica in range(3):
        run.log("exit", replica, **({"code": 0} if ending == "finish" else exits))
    add_event(run.state, run.now + 21, "listening", url="http://login:1")

    snapshot = Snapshot(state=run.state, now=run.state.last_event, has_ended=True)
    output = run_to_json(snapshot, [])
    # Only Slurm shows the end after an scancel. The exporters use the real time, which is decades later.
    exported = exported_metrics(run.state, diagnose(snapshot) if ending == "scancel" else [])
    seconds = run.now - 1000
    for metrics in exported, output["training"] | output["failures"]:
        assert metrics["goodput"] == pytest.approx(200 / seconds, abs=1e-4)
        assert metrics["tokens_per_second"] == pytest.approx(100 * TOKENS_PER_STEP / seconds)
        assert metrics["gpu_hours"] == pytest.approx(run.gpu_seconds / 3600, abs=1e-4)
