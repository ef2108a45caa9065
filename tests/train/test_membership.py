"""How replica groups begin a quorum together, and leave it: one rank, with stand-ins for all others."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any

import pytest

from tests.support.membership import simulated_membership
from tests.support.quorum import FakeManager, FakePeers

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]


def test_a_group_with_other_settings_ends_and_the_others_train_on(trainer: Make) -> None:
    others = FakePeers()
    old = simulated_membership(trainer(), others, FakeManager(2, step=7))
    new = simulated_membership(trainer("--optimizer.lr=1e-3", name="new"), others, FakeManager(2, step=7))
    old.quorum_id = 0
    others.settings = [old._settings_digest, new._settings_digest]

    assert not old._confirm_quorum(), "it asks for another quorum"
    with pytest.raises(SystemExit, match="another one have different training data, settings"):
        new._confirm_quorum()
    with pytest.raises(SystemExit, match="another one have different training data, settings"):
        new._load_healed_state(old._state_for_heal())
    others.settings = [old._settings_digest]
    assert old._confirm_quorum()


def test_a_group_with_another_kind_of_gpu_ends(trainer: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """It would begin with other random weights, or compute other gradients."""
    others = FakePeers()
    others.settings = [trainer()._membership._settings_digest]
    assert simulated_membership(trainer(name="same"), others, FakeManager(2))._confirm_quorum()

    monkeypatch.setattr("launcher.train.membership.gpu_signature", lambda device, is_compared: "114 multiprocessors")
    new = simulated_membership(trainer(name="new"), others, FakeManager(2))
    with pytest.raises(SystemExit, match=r"different .* GPU types.* \(here: 114 multiprocessors\)"):
        new._confirm_quorum()


def test_if_another_group_is_lost_while_it_heals_nobody_begins_the_step(trainer: Make) -> None:
    from launcher.train.quorum import StepFailedError

    others = FakePeers()
    others.are_lost = True
    membership = simulated_membership(trainer(), others, FakeManager(2))
    with pytest.raises(StepFailedError):
        membership.try_start_step(lambda: 0)
    assert membership.needs_quorum


def test_all_ranks_of_a_group_decide_the_same(trainer: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """The first step waits for groups in Slurm's queue. Rank 0 has waited long enough, and rank 1 not yet."""
    membership = simulated_membership(trainer(), FakePeers(), FakeManager(1))
    membership._expected_groups, membership._start_deadline = 2, 0.0
    assert membership._confirm_quorum()

    membership.has_trained = False
    monkeypatch.setattr("launcher.train.membership.max_over_ranks", lambda waits: [1])
    assert not membership._confirm_quorum()

    monkeypatch.setattr("launcher.train.membership.max_over_ranks", lambda step, least: [7, least])
    with pytest.raises(RuntimeError, match="only some ranks of this replica group could heal"):
        membership.try_start_step(lambda: 0)


def test_the_first_step_waits_for_all_groups_or_later_for_some(trainer: Make) -> None:
    membership = simulated_membership(trainer(), FakePeers(), FakeManager())
    membership._expected_groups, membership._min_groups = 4, 2
    for groups, has_waited, begins in ((4, False, True), (3, False, False), (2, True, True), (1, True, False)):
        membership.quorum_id = -1
        membership.manager.groups = groups
        membership._start_deadline = time.monotonic() + (0 if has_waited else 99)
        assert membership._confirm_quorum() is begins


def test_no_group_waits_for_others_once_one_trains(trainer: Make) -> None:
    """It has begun from a checkpoint, or joins a run that has lost a group."""
    others = FakePeers()
    membership = simulated_membership(trainer(), others, FakeManager(3, step=50))
    membership._expected_groups = 4
    assert not membership._confirm_quorum()
    others.has_trained = True
    assert membership._confirm_quorum()


def test_the_groups_connect_once_in_a_quorum(trainer: Make) -> None:
    from launcher.train.step_messages import StepRequests

    membership = simulated_membership(trainer(), FakePeers(), FakeManager(2, step=7))
    met = []

    def connect(manager: FakeManager) -> bool:
        met.append(manager)
        return True

    membership._network.connect = connect
    assert membership._confirm_quorum()
    membership.on_step_committed(StepRequests(quorum=3))
    assert membership._confirm_quorum()
    assert len(met) == 1


def test_a_group_that_starts_again_reads_a_checkpoint_only_if_it_cannot_heal(trainer: Make) -> None:
    saves = ("--checkpoint.enable", "--training.steps=2")
    trainer(*saves).run()
    made = trainer(*saves)
    membership = made._membership
    membership.manager.load_state_dict({"step": 0})
    membership.needs_state = True
    assert not membership._ensure_state(made._saves.load), "it asks for another quorum"
    assert membership.manager.current_step() == 2

    membership.needs_state = True
    assert membership._ensure_state(lambda: pytest.fail("it has healed"))


@pytest.mark.parametrize(("others", "error", "all_go"), [(1, None, True), (0, None, False), (1, OSError(), False)])
def test_groups_find_out_whether_all_of_them_leave(
    trainer: Make, others: int, error: Exception | None, all_go: bool
) -> None:
    from launcher.train.membership import Departure
    from launcher.train.step_messages import StepRequests

    class Two(FakeManager):
        def add_others(self, total: Any, operation: Any) -> None:
            total += others
            self.error = error

    membership = simulated_membership(trainer(), FakePeers(), Two(2))
    membership.on_step_committed(StepRequests(leave=1))
    membership._stop_request.is_set = True
    assert (membership.decide_departure() is Departure.LEAVES_LAST) is all_go


def test_if_the_run_ends_just_after_a_failure_its_state_is_saved(
    trainer: Make, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The groups cannot ask each other who saves it."""
    from launcher.train.membership import Departure
    from launcher.train.step_messages import StepRequests

    membership = simulated_membership(trainer(), FakePeers(), FakeManager(3))
    membership.quorum_id = 1
    membership.on_step_committed(StepRequests())
    membership.needs_quorum = membership._stop_request.is_set = True  # the next step has failed
    assert membership.decide_departure() is Departure.STAYS, (
        "only this group must leave: the next quorum tells whether it is the last one"
    )

    monkeypatch.setattr("launcher.train.membership.run_is_cancelled", lambda: True)
    assert membership.decide_departure() is Departure.LEAVES_LAST
    membership.has_trained = False
    assert membership.decide_departure() is Departure.LEAVES, "it has learnt nothing"


def test_a_group_that_must_leave_and_gets_no_quorum_saves_its_state(trainer: Make) -> None:
    """The lighthouse is away, and a step has failed."""
    from launcher.train.membership import Departure
    from launcher.train.quorum import NoQuorumError

    class Waits(FakeManager):
        def start_quorum(self) -> None:
            raise NoQuorumError

    for has_trained, departure in ((True, Departure.LEAVES_LAST), (False, Departure.LEAVES)):
        membership = simulated_membership(trainer(name=str(has_trained)), FakePeers(), Waits(3))
        membership.has_trained = has_trained
        assert not membership.try_start_step(lambda: 0)
        assert membership.decide_departure() is departure


def test_a_group_that_comes_after_the_end_leaves(trainer: Make, monkeypatch: pytest.MonkeyPatch) -> None:
    """It may have read a checkpoint, and would train the last steps once more, alone."""
    from launcher.train.membership import Departure

    membership = simulated_membership(trainer(), FakePeers(), FakeManager(1, step=500))
    assert membership.decide_departure() is Departure.STAYS
    monkeypatch.setattr("launcher.train.membership.run_has_finished", lambda: True)
    assert membership.decide_departure() is Departure.LEAVES
