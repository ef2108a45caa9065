"""Why a run is slower than it was: runs of an hour or more, told rank by rank."""

from __future__ import annotations

import math
import random
from collections.abc import Callable, Iterator
from typing import Any

import pytest

from launcher.monitor.diagnosis.findings import Finding, check_slowdowns
from launcher.monitor.diagnosis.slowdowns import SlowSaveDetector
from launcher.monitor.state.run_state import RunState
from launcher.monitor.state.snapshot import Snapshot
from launcher.tools import drills
from launcher.tools.drills import DrillProgress
from launcher.tools.faults import FAULTS
from tests.support.events import add_event, add_quorum

#: What a healthy rank needs for a step, in seconds.
USUAL = {"read": 0.01, "compute": 1.0, "exchange": 0.2, "save": 0.0, "other": 0.1}
Change = Callable[[float, int, int, dict[str, float]], None]


class Training:
    """A run whose ranks tell every ten seconds where their time goes. Two ranks in each replica group."""

    def __init__(self, groups: int = 3, seed: int = 0, noise: float = 0.05) -> None:
        self.random = random.Random(seed)
        self.noise = noise
        self.state = RunState(groups)
        self.t = 1_800_000_000.0
        self.members: list[int] = []
        for replica in range(groups):
            add_event(self.state, self.t, "launch", replica, attempt=1, host=f"w{replica}", nodes=[f"w{replica}"])
        self.meet(*range(groups))

    def meet(self, *members: int) -> None:
        self.members = [*members]
        add_quorum(self.state, self.t, *members)

    def go_on(self, minutes: float, change: Change = lambda *_: None) -> Iterator[list[Finding]]:
        """Train. After each ten seconds, what the monitor finds.

        Args:
            change: gets time, group, rank, and what the rank needs for a step, and may change that.
        """
        for _ in range(round(minutes * 6)):
            self.t += 10
            self._tell(change)
            yield [*check_slowdowns(Snapshot(state=self.state, now=self.t))]

    def _tell(self, change: Change) -> None:
        told: dict[tuple[int, int], dict[str, Any]] = {}
        for replica in self.members:
            for rank in (0, 1):
                needs = {part: seconds * self.random.gauss(1, self.noise) for part, seconds in USUAL.items()}
                needs |= {"delayed": 0.0, "sends": 1e9 * self.random.uniform(0.7, 1.0)}
                change(self.t, replica, rank, needs)
                told[replica, rank] = needs

        def own(needs: dict[str, float]) -> float:
            return needs["read"] + needs["compute"] + needs["save"] + needs["other"]

        exchange = max(needs["exchange"] for needs in told.values())
        slowest = max(map(own, told.values()))
        for (replica, rank), needs in told.items():
            # The ranks of a group compute together: who is fast waits for the other one there.
            of_group = max(own(told[replica, each]) for each in (0, 1))
            needs["compute"] += of_group - own(needs)
            seconds = {part: needs[part] for part in USUAL} | {"exchange": exchange, "wait": slowest - of_group}
            more = {"delayed": needs["delayed"], "sends": needs["sends"], "host": f"w{replica}"}
            add_event(self.state, self.t, "weights", replica, step=1, rank=rank, hash="a", seconds=seconds, **more)


def first(looks: Iterator[list[Finding]]) -> tuple[int, Finding]:
    """After how many looks something was found, and what."""
    return next((number, found[0]) for number, found in enumerate(looks, 1) if found)


def slow(replica: int, part: str, seconds: float, rank: int | None = None, **more: float) -> Change:
    """One group, or one rank of it, needs so much more for a part of each step."""

    def change(t: float, group: int, own: int, needs: dict[str, float]) -> None:
        if group == replica and rank in (None, own):
            needs[part] += seconds * (1 + 0.1 * math.sin(t))
            needs.update(more)

    return change


def thin(t: float, replica: int, rank: int, needs: dict[str, float]) -> None:
    """Group 1 has a bad cable, and all exchange more slowly."""
    needs["exchange"] *= 5
    if replica == 1:
        needs["sends"] /= 10


#: By the drill that makes it: what changes, and what the monitor says.
CAUSES: dict[str, tuple[Change, str]] = {
    "slow-disk": (slow(1, "read", 0.8, rank=1), "replica 1 on w1 reads data for 0."),
    "slow-network": (thin, "replica 1 on w1 sends slowly"),
    "busy-processor": (slow(1, "compute", 0.9, delayed=0.7), "replica 1 on w1 is waiting for CPUs"),
    "slow": (slow(1, "compute", 1.2, rank=1), "replica 1 on w1 computes for 2."),
}


@pytest.mark.parametrize("cause", CAUSES)
def test_the_cause_and_its_node_are_named_ten_times_out_of_ten(cause: str) -> None:
    change, words = CAUSES[cause]
    for seed in range(10):
        training = Training(seed=seed)
        assert not any(training.go_on(3 + seed / 3))
        story = DrillProgress(fault=FAULTS[cause], replica=1, t=training.t)
        looks, finding = first(training.go_on(4, change))
        assert looks >= 5, "it may pass"
        drills.record_stages(story, training.state)
        assert list(story.stage_seconds) == (["cause named"] if cause != "slow" else []), (
            "a slow rank is named by its launcher"
        )
        assert words in finding.message
        assert finding.replica == 1


def test_a_slowdown_is_told_with_its_beginning_until_it_is_over() -> None:
    training = Training()
    assert not any(training.go_on(100))
    began = training.t
    looks, _ = first(training.go_on(8, slow(1, "read", 0.5)))
    assert looks >= 25, "in a long run, it must last"

    assert all(training.go_on(60, slow(1, "read", 0.5)))
    assert training.state.slowdown_detector.step_slowdown is not None
    assert abs(training.state.slowdown_detector.step_slowdown.since - began) <= 120

    *_, last = training.go_on(7)
    assert not last


def test_each_time_that_a_group_is_slow_is_told() -> None:
    training = Training()
    for cause in [
        "",
        "slow-disk",
        "busy-processor",
        "",
        "slow-disk",
        "slow-network",
        "",
        "busy-processor",
        "slow-disk",
    ]:
        change, words = CAUSES.get(cause, (lambda *_: None, ""))
        *_, last = training.go_on(8, change)
        assert [words in finding.message for finding in last] == ([True] if cause else [])


def test_what_hits_all_groups_alike_is_told_when_it_has_lasted_for_long() -> None:
    """Their file system is slow. On a shared machine, other things come and go."""
    training = Training()
    assert not any(training.go_on(90))

    def change(t: float, replica: int, rank: int, needs: dict[str, float]) -> None:
        needs["read"] += 1.0

    assert not any(training.go_on(30, change))
    _, finding = first(training.go_on(10, change))
    assert "all replica groups read data for 1 s per step (previously 0.01 s)" in finding.message
    assert finding.replica is None


def save(training: Training, saves: int, *files: float) -> list[Finding]:
    """Save the state every half a minute, in one file or several: each needs so many seconds."""
    for _ in range(saves):
        *_, found = training.go_on(0.5)
        t = training.t
        add_event(training.state, t, "commit", 0, rank=0, step=training.state.step, committed=True)
        for seconds in files:
            add_event(training.state, t, "busy", 0, rank=0, what="checkpoint", host="w0")
            add_event(training.state, t := t + seconds, "busy", 0, rank=0, what="", host="w0")
    *_, found = training.go_on(0.5)
    return found


@pytest.mark.parametrize("seconds", [6.0, 1.2])
def test_slow_saves_are_told_if_they_cost_much(seconds: float) -> None:
    training = Training()
    assert not save(training, 10, 0.5)
    assert not save(training, 2, seconds), "that may pass"
    found = save(training, 2, seconds)
    assert ["replica 0 on w0 takes 6 s (previously 0.5 s)" in finding.message for finding in found] == [True] * (
        seconds > 5
    )
    assert not save(training, 2, 0.5)


def test_all_that_a_script_saves_after_a_step_is_one_checkpoint() -> None:
    """The Trainer of transformers saves the weights in several files, and three tiny ones."""
    training = Training()
    for _ in range(5):
        assert not save(training, 1, 1.0, 1.0, 1.0, 1.0, 0.001, 0.001, 0.001)
    found = save(training, 4, 3.0, 3.0, 3.0, 3.0, 0.001, 0.001, 0.001)
    assert ["replica 0 on w0 takes 12 s (previously 4 s)" in finding.message for finding in found] == [True]


def test_nobody_is_woken_for_half_a_second() -> None:
    """A small model is saved every two seconds, and the disk is not always equally fast."""
    saves = SlowSaveDetector()
    assert not any(saves.record_save(2.0 * n, 0.1, 0, "w0") for n in range(5))
    assert not any(saves.record_save(2.0 * n, 0.6, 0, "w0") for n in range(5, 10))
    assert any(saves.record_save(2.0 * n, 1.2, 0, "w0") for n in range(10, 15))


@pytest.mark.parametrize("seed", range(3))
def test_a_healthy_run_with_a_changing_load_is_not_slow(seed: int) -> None:
    """Everything on the machine is up to twice as slow for some minutes, and each group now and then for a while."""
    training = Training(seed=seed, noise=0.1)
    shared = random.Random(seed + 100)
    load = {"until": 0.0, "by": 1.0, "of": -1.0, "one": 1.0}

    def change(t: float, replica: int, rank: int, needs: dict[str, float]) -> None:
        if t > load["until"]:
            load.update(until=t + shared.uniform(30, 400), by=shared.uniform(1, 2))
            load.update(of=shared.choice([-1, 0, 1, 2]), one=shared.uniform(1, 1.3))
        for part in ("read", "compute", "exchange", "other"):
            needs[part] *= load["by"] * (load["one"] if replica == load["of"] else 1)
        needs["delayed"] = needs["compute"] * (1 - 1 / load["by"])

    assert not any(training.go_on(60, change))


def test_groups_that_compute_more_because_another_one_is_away_are_not_slow() -> None:
    training = Training()
    assert not any(training.go_on(20))

    def more(t: float, replica: int, rank: int, needs: dict[str, float]) -> None:
        needs["compute"] *= 1.5

    training.meet(0, 2)
    assert not any(training.go_on(20, more))
    training.meet(0, 1, 2)
    assert not any(training.go_on(20))

    _, finding = first(training.go_on(6, slow(2, "read", 0.8)))
    assert "replica 2 on w2 reads" in finding.message, "the hour before that still counts"
