"""The cost model's loss to time limits agrees with the real step protocol, for three days of 32 groups of a 70B model.

The departures follow the launcher's rule, with random failures, queue times and startup times. The simulation skips
the hours in which all groups train undisturbed.
"""

import random
from functools import partial
from typing import NamedTuple

import pytest

from launcher.common.protocol.leave_order import leave_delay_fraction
from launcher.preflight.step_time import NetworkModel, StepCostModel
from launcher.preflight.time_limits import LimitedRun, missing_group_shares
from launcher.replica_group.shared_time_limit import Allocation, choose_shared_limit

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

DAY = 86400
STEP_SECONDS = 11.4
QUIET_SECONDS = 4 * STEP_SECONDS


class Absence(NamedTuple):
    replica: int
    leaves_at: float
    returns_at: float


def draw_absences(run, failures_per_day, rng):
    """Yield the restarts for time limits. A failure only restarts its group's time limit."""

    def allocate(replica, queued_at, starts_at):
        return Allocation(replica=replica, queued_at=queued_at, starts_at=starts_at, ends_at=starts_at + run.time_limit)

    tasks = {replica: allocate(replica, 0, 0) for replica in range(run.groups)}
    failure_at = rng.expovariate(failures_per_day / DAY)
    turns = {}
    for now in range(0, int(run.duration), 10):
        if now >= failure_at:
            victim = rng.randrange(run.groups)
            tasks[victim] = allocate(victim, now, now + 60)
            turns.pop(victim, None)
            failure_at += rng.expovariate(failures_per_day / DAY)

        if not turns and min(task.ends_at for task in tasks.values()) > now + 2 * run.notice:
            continue
        for replica in tasks.keys() - turns.keys():
            task = tasks[replica]
            limit = choose_shared_limit(task, tasks.values(), run.notice, now) or task.ends_at
            if limit <= now + 2 * run.notice:
                signal_at = task.ends_at - rng.uniform(0, 30)  # Slurm signals a task early.
                turns[replica] = min(limit, signal_at) - run.notice * (1 - leave_delay_fraction(replica))

        for replica in [replica for replica, turn in turns.items() if turn <= now]:
            leaves_at = turns.pop(replica)
            tasks[replica] = allocate(replica, leaves_at, leaves_at + rng.uniform(30, 90))
            yield Absence(replica, leaves_at, tasks[replica].starts_at + rng.uniform(225, 255))


def without_quiet_hours(absences):
    skipped = busy_until = 0.0
    for absence in sorted(absences, key=lambda absence: absence.leaves_at):
        skipped += max(0.0, absence.leaves_at - busy_until - QUIET_SECONDS)
        busy_until = max(busy_until, absence.returns_at)
        yield absence._replace(leaves_at=absence.leaves_at - skipped, returns_at=absence.returns_at - skipped)


def modeled_loss(run, is_elastic):
    network = NetworkModel(name="", bandwidth=1)
    step = StepCostModel(
        groups=run.groups, micro_batches=run.groups, total_compute_seconds=run.groups * STEP_SECONDS, gradient_bytes=0
    )
    batches = sum(
        share * run.duration * step.batches_per_second(network, missing, is_elastic=is_elastic)
        for missing, share in missing_group_shares(run).items()
    )
    return run.duration - batches * step.seconds(network)


def simulated_loss(run, absences, is_elastic, monkeypatch):
    from launcher.train.runtime.import_patches import prepare_device

    prepare_device("cpu")
    from tests.simulation.protocol.group_model import Group
    from tests.simulation.protocol.history import History

    histories = (History(seed, run.groups) for seed in range(1000))
    history = next(each for each in histories if each.step_seconds == 10 and not each.is_semi_sync)
    history.step_seconds, history.is_elastic = STEP_SECONDS, is_elastic
    history.heal_seconds, history.save_seconds, history.save_every, history.startup_seconds = 1.0, 200.0, 10**6, 0.1
    monkeypatch.setattr(Group, "connect", lambda group, manager, **options: group.clock.sleep(2.0))  # NCCL reconnects.

    def leave(replica):
        history.queued_replicas.add(replica)
        history.groups[replica].stop_request.is_set = True

    def committed_steps():
        groups = {}
        for event in history.events:
            if event.kind == "commit" and event.committed:
                groups.setdefault(event.step, []).append(event.t)
        return [(times[0], len(times)) for times in groups.values()]

    with history.running():
        assert history.clock.run(600, lambda: history.state.step >= 6)
        shortened = list(without_quiet_hours(absences))
        for absence in shortened:
            history.clock.after(absence.leaves_at, partial(leave, absence.replica))
            history.clock.after(absence.returns_at, partial(history.queued_replicas.discard, absence.replica))
        history.clock.run(max(absence.returns_at for absence in shortened) + 3 * QUIET_SECONDS)
    steps = committed_steps()
    assert steps[-1][1] == run.groups
    assert not history.seen["rollback"]

    usual_seconds = (steps[5][0] - steps[1][0]) / 4
    batches = sum(groups * history.largest_share(groups) / run.groups if is_elastic else 1 for _, groups in steps[6:])
    return steps[-1][0] - steps[5][0] - batches * usual_seconds


@pytest.mark.parametrize("is_elastic", [False, True])
@pytest.mark.parametrize(("groups", "days"), [(8, 2), pytest.param(32, 3, marks=pytest.mark.release)])
def test_cost_model_agrees_with_the_step_protocol(groups, days, is_elastic, monkeypatch):
    run = LimitedRun(groups=groups, duration=days * DAY + 3600, time_limit=DAY, step_seconds=STEP_SECONDS)
    absences = list(draw_absences(run, 3, random.Random(0)))
    modeled = modeled_loss(run, is_elastic)
    simulated = simulated_loss(run, absences, is_elastic, monkeypatch)
    print(f"{len(absences)} restarts cost {modeled:.0f} s in the model and {simulated:.0f} s in the simulation")
    assert modeled == pytest.approx(simulated, rel=0.15)


def test_groups_are_missing_as_long_as_modeled_after_many_failures():
    run = LimitedRun(groups=32, duration=5 * DAY, time_limit=DAY / 6, step_seconds=STEP_SECONDS, pause_seconds=0)
    disturbed_seconds = disturbed_until = 0.0
    for absence in sorted(draw_absences(run, 10, random.Random(0)), key=lambda absence: absence.leaves_at):
        disturbed_seconds += max(0.0, absence.returns_at - max(absence.leaves_at, disturbed_until))
        disturbed_until = max(disturbed_until, absence.returns_at)
    assert 1 - missing_group_shares(run)[0] == pytest.approx(disturbed_seconds / run.duration, rel=0.15)
