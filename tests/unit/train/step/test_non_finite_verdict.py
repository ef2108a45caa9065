"""The rules for non-finite gradients, on chosen cases and on seeded histories that check their invariants."""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Callable, Collection
from dataclasses import dataclass, field

import pytest

from launcher.data.step_layout import plan_layout
from launcher.train.step.non_finite_verdict import Action, RetryState, RetryVerdict, TryResult

#: Returns True if the replica group gets a non-finite gradient for the micro-batch.
Fault = Callable[[int, int], bool]
FAILED, COMMIT, ROTATE = None, RetryVerdict(Action.COMMIT), RetryVerdict(Action.ROTATE)


@dataclass
class Run:
    """Replica groups that use `RetryState` as the trainer does. Each try starts in a new quorum."""

    micro_batches: int
    max_skipped: int = 0
    step: int = 0
    send_cost: float = 0.0
    groups: dict[int, RetryState] = field(default_factory=dict)
    """The participants by replica number, in participant order."""

    def join(self, *replicas: int) -> Run:
        self.groups |= {replica: RetryState(replica, self.max_skipped) for replica in replicas}
        return self

    def try_step(self, fault: Fault, disconnected: Collection[int] = ()) -> RetryVerdict | None:
        """Run one try and return its verdict, or FAILED if it is a first try with a non-finite sum.

        The groups in ``disconnected`` do not receive the results. At least one group must receive them.
        """
        states, step = list(self.groups.values()), self.step
        reports = [state.report(step) for state in states]
        for state in states:
            state.merge(step, reports)
        (is_retry,) = {state.has_failed(step) for state in states}

        shares = plan_layout(self.micro_batches, len(states), self.send_cost).shares
        if is_retry:
            (shares,) = {state.assign_shares(shares) for state in states}
        assert sorted(number for share in shares for number in share) == list(range(self.micro_batches))
        is_non_finite = [
            any(fault(replica, each) for each in share) for replica, share in zip(self.groups, shares, strict=True)
        ]
        results = [TryResult(int(flag), int(any(is_non_finite))) for flag in is_non_finite]

        informed = {
            index: state for index, (replica, state) in enumerate(self.groups.items()) if replica not in disconnected
        }
        verdict = FAILED if any(is_non_finite) else COMMIT
        if is_retry:
            (verdict,) = {state.decide(step, index, results) for index, state in informed.items()}
        assert not (verdict == COMMIT and any(is_non_finite)), "a non-finite sum reached the optimizer"

        for state in informed.values():
            if any(is_non_finite):
                state.record_failure(step)
            if verdict == RetryVerdict(Action.SKIP):
                state.record_skip(step)
        self.step += verdict in (COMMIT, RetryVerdict(Action.SKIP))
        return verdict

    def tries(self, count: int, fault: Fault) -> list[RetryVerdict | None]:
        return [self.try_step(fault) for _ in range(count)]


def bad_gpus(*replicas: int) -> Fault:
    return lambda replica, _: replica in replicas


def bad_data(*numbers: int) -> Fault:
    return lambda _, number: number in numbers


@pytest.mark.parametrize(("groups", "micro_batches"), [(2, 2), (2, 7), (3, 8), (8, 8), (5, 3), (2, 1)])
def test_group_whose_gpu_computes_non_finite_gradients_moves_to_another_node_after_three_tries(
    groups: int, micro_batches: int
) -> None:
    for faulty, share in enumerate(plan_layout(micro_batches, groups).shares):
        run = Run(micro_batches).join(*range(groups))
        expected = [FAILED, ROTATE, RetryVerdict(Action.MOVE, faulty)] if share else [COMMIT] * 3
        assert run.tries(3, bad_gpus(faulty)) == expected


@pytest.mark.parametrize(("groups", "micro_batches"), [(2, 2), (3, 8), (5, 3), (2, 1)])
def test_non_finite_step_from_bad_data_moves_no_group_and_is_skipped_up_to_the_limit(
    groups: int, micro_batches: int
) -> None:
    for number in range(micro_batches):
        run = Run(micro_batches, max_skipped=1).join(*range(groups))
        expected = [FAILED, ROTATE, RetryVerdict(Action.SKIP), FAILED, ROTATE, RetryVerdict(Action.STOP)]
        assert run.tries(6, bad_data(number)) == expected


@pytest.mark.parametrize("groups", [1, 3])
def test_run_stops_after_one_retry_if_every_micro_batch_has_non_finite_gradients(groups: int) -> None:
    assert Run(3).join(*range(groups)).tries(2, bad_data(0, 1, 2)) == [FAILED, RetryVerdict(Action.STOP)]


def test_transient_non_finite_gradient_costs_one_retry_of_the_step() -> None:
    run = Run(4).join(0, 1)
    assert [run.try_step(bad_gpus(1)), run.try_step(bad_gpus())] == [FAILED, COMMIT]


def test_non_finite_retries_find_faulty_group_in_a_step_that_also_has_bad_data() -> None:
    run = Run(3).join(0, 1, 2)
    assert run.tries(3, lambda replica, number: replica == 2 or number == 0)[-1] == RetryVerdict(Action.MOVE, 2)


@pytest.mark.parametrize("change", ["join", "leave", "restart"])
def test_membership_change_makes_groups_swap_micro_batches_again_before_faulty_group_is_moved(change: str) -> None:
    run = Run(6).join(0, 1, 2)
    assert run.tries(2, bad_gpus(0)) == [FAILED, ROTATE]
    if change == "leave":
        del run.groups[2]
    else:
        run.join(3 if change == "join" else 2)
    assert run.tries(2, bad_gpus(0)) == [ROTATE, RetryVerdict(Action.MOVE, 0)]


def test_non_finite_sum_of_finite_gradients_stops_run_or_moves_group_whose_sum_differs() -> None:
    state = RetryState(0, max_skipped=0)
    state.assign_shares([range(1), range(1, 2)])
    assert state.decide(0, 0, [TryResult(0, 1), TryResult(0, 1)]) == RetryVerdict(Action.STOP)
    assert state.decide(0, 0, [TryResult(0, 0), TryResult(0, 1)]) == RetryVerdict(Action.MOVE, 1)


def test_groups_adopt_the_latest_non_finite_failure_and_skipped_step_count_from_their_peers() -> None:
    groups = survivor, _, lagging = [RetryState(replica, 5) for replica in range(3)]
    for step in (1, 2, 3):
        lagging.record_skip(step)
    for step in (7, 8):
        survivor.record_skip(step)
    survivor.record_failure(9)

    reports = [group.report(9) for group in groups]
    for group in groups:
        group.merge(9, reports)
        assert (group.has_failed(9), group.skipped_before(9)) == (True, 2)


def change_members(run: Run, rng: random.Random) -> None:
    """Add, restart or remove a group, or change the layout. One group always keeps its state."""
    replica = rng.randrange(6)
    if rng.random() < 0.2:
        run.send_cost = rng.choice([0.0, 0.5, 4.0])
    elif replica not in run.groups:
        run.join(replica)
    elif len(run.groups) > 1:
        del run.groups[replica]
        if rng.random() < 0.5:
            run.join(replica)


def play_history(seed: int) -> Counter[Action]:
    """Run 60 tries with faulty GPUs, bad data, lost messages and membership changes, and check the invariants."""
    rng = random.Random(seed)
    run = Run(rng.choice([1, 2, 3, 4, 7, 16]), rng.randrange(4)).join(*range(rng.randint(1, 6)))
    bad_samples = {(step, rng.randrange(run.micro_batches)) for step in range(60) if rng.random() < 0.1}
    faulty: set[int] = set()
    actions = Counter[Action]()
    undisturbed_tries = skipped = 0

    for _ in range(60):
        if rng.random() < 0.25:
            change_members(run, rng)
            undisturbed_tries = 0
        if rng.random() < 0.1:
            faulty.add(rng.choice(list(run.groups)))
        replicas, step = list(run.groups), run.step
        disconnected = rng.sample(replicas, len(replicas) // 2) if rng.random() < 0.1 else []

        verdict = run.try_step(
            lambda replica, number: replica in faulty or (run.step, number) in bad_samples, disconnected
        )
        undisturbed_tries += 1
        is_decided = verdict not in (FAILED, ROTATE)
        assert is_decided or disconnected or undisturbed_tries < 3, "the step needs more than three tries"
        if is_decided or disconnected:
            undisturbed_tries = 0
        if verdict is None:
            continue
        actions[verdict.action] += 1

        if verdict.action in (Action.SKIP, Action.STOP):
            is_identifiable = len(replicas) > 1 and len(faulty.intersection(replicas)) == 1
            has_bad_data = any(bad_step == step for bad_step, _ in bad_samples)
            assert has_bad_data or (faulty and not is_identifiable), "a step with good data was skipped or stopped"
            assert (verdict.action is Action.SKIP) == (skipped < run.max_skipped)
        if verdict.suspect is not None:
            assert len(replicas) > 1, "the last group moved"
            assert replicas[verdict.suspect] in faulty, "a healthy group moved"
            faulty.remove(replicas[verdict.suspect])
            del run.groups[replicas[verdict.suspect]]
        if verdict.action is Action.STOP:
            break
        if run.step > step:
            skipped = skipped + 1 if verdict.action is Action.SKIP else 0
        if run.step > step and disconnected:  # The groups that missed the commit heal in a new quorum.
            reports = [state.report(run.step) for state in run.groups.values()]
            for state in run.groups.values():
                state.merge(run.step, reports)
    return actions


def test_non_finite_step_retries_keep_their_invariants_in_random_simulated_runs() -> None:
    actions = Counter[Action]()
    for seed in range(1000):
        try:
            actions += play_history(seed)
        except (AssertionError, ValueError) as error:  # ValueError: the groups did not agree
            raise AssertionError(f"seed {seed}: {error}") from error
    assert all(actions[action] > 100 for action in Action), actions
