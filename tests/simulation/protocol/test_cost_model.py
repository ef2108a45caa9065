"""The cost model's loss to time limits agrees with the real step protocol, for three days of 32 groups of a 70B model.

Both get the same departures and returns. The simulation skips the hours in which all groups train undisturbed.
"""

import random
from functools import partial

import pytest

from launcher.preflight.step_time import NetworkModel, StepCostModel
from launcher.preflight.time_limits import LimitedRun, draw_absences, split_into_quorums

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

DAY = 86400
STEP_SECONDS = 11.4
QUIET_SECONDS = 4 * STEP_SECONDS


def without_quiet_hours(absences):
    skipped = busy_until = 0.0
    for absence in sorted(absences, key=lambda absence: absence.leaves_at):
        skipped += max(0.0, absence.leaves_at - busy_until - QUIET_SECONDS)
        busy_until = max(busy_until, absence.returns_at)
        yield absence._replace(leaves_at=absence.leaves_at - skipped, returns_at=absence.returns_at - skipped)


def modeled_loss(run, absences, is_elastic):
    network = NetworkModel(name="", bandwidth=1)
    step = StepCostModel(
        groups=run.groups, micro_batches=run.groups, total_compute_seconds=run.groups * STEP_SECONDS, gradient_bytes=0
    )
    batches = sum(
        seconds * step.batches_per_second(network, missing, is_elastic=is_elastic)
        for missing, seconds in split_into_quorums(run, absences, run.duration)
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
    monkeypatch.setattr(Group, "connect", lambda group, manager: group.clock.sleep(2.0))  # NCCL reconnects.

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
    run = LimitedRun(
        groups=groups, duration=days * DAY + 3600, time_limit=DAY, step_seconds=STEP_SECONDS, failures_per_day=1
    )
    absences = list(draw_absences(run, days * DAY, random.Random(0)))
    modeled = modeled_loss(run, absences, is_elastic)
    simulated = simulated_loss(run, absences, is_elastic, monkeypatch)
    print(f"{len(absences)} restarts cost {modeled:.0f} s in the model and {simulated:.0f} s in the simulation")
    assert modeled == pytest.approx(simulated, rel=0.15)
