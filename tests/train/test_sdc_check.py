"""Silent data corruption is found, and healthy GPUs are left alone."""

from __future__ import annotations

import json
import signal
from collections.abc import Callable, Iterator
from itertools import count
from pathlib import Path
from typing import Any

import pytest

from tests.support.quorum import FakeManager
from tests.support.short_training import flushing_recorder

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
RIGHT = 7


class ThreeGroups(FakeManager):
    """This group is the second. The others stand for themselves: ``gradients`` are what they compute."""

    def __init__(self, *gradients: Callable[[], int]) -> None:
        super().__init__(3, rank=1)
        self._others = gradients or (lambda: RIGHT, lambda: RIGHT)
        self.past = -1, 0
        """What the others know: the group that has moved, and whether the comparison is off."""
        self.comparisons = 0

    def add_others(self, total: Any, operation: Any) -> None:
        import torch

        is_comparison = total.shape[1] == 1
        self.comparisons += is_comparison
        moved, is_off = self.past
        for replica, gradient in zip((0, 2), self._others, strict=True):
            total[replica] = gradient() if is_comparison else torch.tensor([replica, 0, is_off, moved, -1])


def right(step: int, is_wrong: bool) -> int:
    return RIGHT + is_wrong


@pytest.fixture
def comparison(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> Iterator[Any]:
    import torch

    from launcher.train.injected_faults import WRONG_GRADIENTS
    from launcher.train.sdc_check import SdcCheck

    monkeypatch.setenv("TFT_COMPARE_EVERY", "4")
    before = signal.getsignal(WRONG_GRADIENTS)
    yield SdcCheck(torch.device("cpu"), flushing_recorder(tmp_path / "events.jsonl", replica=1), is_deterministic=False)
    signal.signal(WRONG_GRADIENTS, before)


def test_a_comparison_is_made_every_some_steps_and_in_a_new_quorum(comparison: Any) -> None:
    manager, made = ThreeGroups(), []
    for quorum, step in (1, 0), (1, 3), (1, 4), (1, 5), (2, 5), (2, 6):
        manager.quorum_id, before = quorum, manager.comparisons
        comparison.run_if_due(manager, step, right)
        made.append(manager.comparisons > before)
    assert made == [True, False, True, False, True, False]
    assert manager.error is None


def test_the_step_is_repeated_without_the_group_that_is_wrong(comparison: Any) -> None:
    from launcher.train.injected_faults import WRONG_GRADIENTS
    from launcher.train.quorum import StepFailedError

    manager = ThreeGroups(lambda: RIGHT, lambda: RIGHT + 1)
    with pytest.raises(StepFailedError):  # it would be computed in vain
        comparison.run_if_due(manager, 0, right)
    assert "replica group 2 computed different gradients than most groups (step 1)" in str(manager.error)
    signal.raise_signal(WRONG_GRADIENTS)
    with pytest.raises(SystemExit, match=r"^unfit node: replica group 1 computed different gradients than most groups"):
        comparison.run_if_due(ThreeGroups(), 4, right)


def test_groups_whose_gradients_differ_each_time_train_on_and_say_why(comparison: Any, tmp_path: Path) -> None:
    numbers = count()
    manager = ThreeGroups(lambda: next(numbers), lambda: next(numbers))
    comparison.run_if_due(manager, 0, lambda *_: next(numbers))
    comparison.run_if_due(manager, 4, lambda *_: pytest.fail("nothing is compared any more"))

    assert manager.error is None
    (told,) = map(json.loads, (tmp_path / "events.jsonl").read_text().splitlines())
    assert told["kind"] == "comparison"
    assert told["off"].startswith("replica groups 0, 1 and 2 computed different gradients")


def test_a_group_that_starts_again_learns_what_the_others_know(comparison: Any) -> None:
    manager = ThreeGroups(lambda: RIGHT, lambda: RIGHT + 1)
    manager.past = 2, 0
    comparison.run_if_due(manager, 0, right)
    assert manager.error is None, "group 2 has moved before, and does not move again"
    off = ThreeGroups()
    off.past, off.quorum_id = (-1, 1), 2
    comparison.run_if_due(off, 0, lambda *_: pytest.fail("nothing is compared any more"))


def test_a_group_that_agrees_on_another_node_may_be_wrong_again_later(comparison: Any) -> None:
    manager = ThreeGroups()
    manager.past = 2, 0
    comparison.run_if_due(manager, 0, right)
    assert comparison._history.moved_replica == -1


def test_all_ranks_go_on_in_the_same_way_if_one_cannot_reach_the_others(comparison: Any) -> None:
    from launcher.train.quorum import StepFailedError

    manager = ThreeGroups()
    manager.error = OSError("no route")
    with pytest.raises(StepFailedError):
        comparison.run_if_due(manager, 0, lambda *_: pytest.fail("the other ranks would wait for this one"))
    manager.error = None
    comparison.run_if_due(manager, 0, right)
    assert manager.comparisons == 1, "it is tried again"


def test_gpus_are_compared_only_if_their_kernels_are_deterministic(comparison: Any) -> None:
    import torch

    from launcher.train.sdc_check import SdcCheck

    device, recorder = torch.device("cuda"), comparison._recorder
    found = [SdcCheck(device, recorder, is_deterministic=known)._interval_steps for known in (False, True)]
    assert found == [0, 4]
