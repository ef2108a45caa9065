"""A collective that fails anywhere fails the step on all ranks."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import pytest

from launcher.train.quorum.collectives import StepFailedError, gather_over_groups, run_or_fail_step
from launcher.train.quorum.manager import SingleGroupManager, TrainerManager
from tests.support.healing_groups import heal_all
from tests.support.rank_processes import run_on_ranks

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]


def test_gather_fails_instead_of_returning_only_own_values_if_a_group_is_lost(make_groups: Any) -> None:
    groups = survivor, lost = make_groups(3, 0)
    assert not any(heal_all(groups))
    lost.gloo.abort()
    with pytest.raises(StepFailedError):
        gather_over_groups(survivor.manager, 7)


@pytest.mark.usefixtures("one_rank")
def test_rank_votes_against_the_commit_after_an_asynchronous_nccl_error(
    make_groups: Any, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups = make_groups(3, 0)
    assert not any(heal_all(groups))
    for error in (None, RuntimeError("aborted")):
        monkeypatch.setattr(TrainerManager, "nccl", SimpleNamespace(errored=lambda error=error: error))
        assert groups[0].manager.should_commit() is (error is None)


def fail_on_last_rank(rank: int) -> str:
    manager = SingleGroupManager()

    def work() -> None:
        if rank == 1:
            raise ConnectionError

    with pytest.raises(StepFailedError):
        run_or_fail_step(manager, work)
    return type(manager.errored()).__name__


def test_error_on_one_rank_reaches_the_managers_of_all_ranks() -> None:
    """A manager without an error would start further collectives with the other groups, and wait in them."""
    assert run_on_ranks(2, fail_on_last_rank) == ["OtherRankError", "ConnectionError"]
