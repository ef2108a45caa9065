"""Validation is shared among the replica groups, and its result does not show that."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from tests.support.data_files import write_tokens
from tests.support.quorum import FakeManager
from tests.support.short_training import flushing_recorder

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]


class Groups(FakeManager):
    """One of several replica groups. The others have computed their shares already."""

    def __init__(self, of_others: list[Any], rank: int, count: int, fails: bool = False) -> None:
        super().__init__(count, rank=rank)
        self.of_others = of_others
        self.fails = fails

    def add_others(self, total: Any, operation: Any) -> None:
        if self.fails:
            self.error = RuntimeError("a group was lost")
        mine = total.clone()
        for other in self.of_others:
            total += other
        self.of_others.append(mine)


@pytest.fixture
def validation(trainer: Make, tmp_path: Path) -> Callable[[], Any]:
    """Makes the validation of a trainer, with two sets."""
    from launcher.train.validation import Validator

    for name, start in ("a", 1), ("b", 7):
        write_tokens(tmp_path / name / "tokens", [n * n * start % 2048 for n in range(120)])
    sets = f"--validation.dataset={tmp_path}/a,{tmp_path}/b"
    sizes = ("--validation.seq_len=16", "--validation.local_batch_size=2", "--validation.freq=2")
    made = trainer("--validation.enable", sets, *sizes)

    def make() -> Any:
        return Validator(made._config, made._model, flushing_recorder(tmp_path / "told.jsonl"), made._metrics)

    return make


def told(folder: Path) -> list[tuple[str, float]]:
    """What was told since the last time."""
    path = folder / "told.jsonl"
    events = [json.loads(line) for line in path.read_text().splitlines()]
    path.write_text("")
    return [(Path(event["dataset"]).name, event["loss"]) for event in events if event["kind"] == "validation"]


def test_the_result_has_the_same_bits_for_any_number_of_groups(validation: Callable[[], Any], tmp_path: Path) -> None:
    validation().run_if_due(Groups([], 0, 1), 3)  # it is not time yet
    assert not (tmp_path / "told.jsonl").exists()

    validation().run_if_due(Groups([], 0, 1), 2)
    alone = told(tmp_path)
    assert [name for name, _ in alone] == ["a", "b"]
    assert alone[0][1] != alone[1][1]

    for count in 2, 3:
        others: list[Any] = []
        for rank in range(count):
            validation().run_if_due(Groups(others, rank, count), 2)
        assert told(tmp_path)[-2:] == alone


def test_in_a_long_validation_the_groups_meet_now_and_then(
    validation: Callable[[], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    validation().run_if_due(Groups([], 0, 1), 2)
    at_once = told(tmp_path)

    sums: list[Any] = []
    alone = FakeManager(1)
    monkeypatch.setattr(alone, "add_others", lambda total, operation: sums.append(total))
    monkeypatch.setattr("launcher.train.validation.REDUCE_EVERY_MICRO_BATCHES", 2)
    validation().run_if_due(alone, 2)
    assert told(tmp_path) == at_once
    assert len(sums) == 4, "for eight micro-batches"


def test_all_samples_count_once_whatever_the_size_of_a_micro_batch(
    validation: Callable[[], Any], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("launcher.train.validation.REDUCE_EVERY_MICRO_BATCHES", 99)
    validation().run_if_due(Groups([], 0, 1), 2)
    usual = [loss for _, loss in told(tmp_path)]
    for size in 1, 5, 9:  # of seven samples
        other = validation()
        other._batch_size, other._config = size, replace(other._config, local_batch_size=size)
        other.run_if_due(Groups([], 0, 1), 2)
        assert [loss for _, loss in told(tmp_path)] == pytest.approx(usual, abs=1e-5)


def test_a_lost_group_costs_nothing_that_was_computed(validation: Callable[[], Any], tmp_path: Path) -> None:
    validation().run_if_due(Groups([], 0, 1), 2)
    alone = told(tmp_path)
    from launcher.train.quorum import StepFailedError

    one, computed = validation(), []
    usual = one._evaluate_micro_batch

    def compute(samples: Any, number: int) -> int:
        computed.append(number)
        return int(usual(samples, number))

    one._evaluate_micro_batch = compute
    with pytest.raises(StepFailedError):  # the step that follows must fail
        one.run_if_due(Groups([], 0, 2, fails=True), 2)
    assert told(tmp_path) == []
    one.run_if_due(Groups([], 0, 1), 2)
    assert told(tmp_path) == alone
    assert len(computed) == 8, "four micro-batches of each set, once"


def test_after_the_last_step_each_group_can_help_itself(validation: Callable[[], Any], tmp_path: Path) -> None:
    validation().run_if_due(Groups([], 0, 1), 2)
    alone = told(tmp_path)
    validation().run_if_due(Groups([], 1, 2, fails=True), 2, is_last=True)
    assert told(tmp_path) == alone


def test_the_first_validation_finds_the_model_compiled(trainer: Make, tmp_path: Path) -> None:
    """Otherwise the other groups would wait until a group that has just joined compiles the model once more."""
    from torch._dynamo.utils import counters

    write_tokens(tmp_path / "a" / "tokens", [n * n % 2048 for n in range(120)])
    sizes = ("--validation.seq_len=16", "--validation.local_batch_size=2", "--validation.freq=2")
    compiles = ("--compile.enable", "--compile.backend=eager")
    made = trainer("--validation.enable", f"--validation.dataset={tmp_path}/a", *sizes, *compiles)

    compiled = counters["stats"]["unique_graphs"]
    assert compiled

    made._validation.run_if_due(Groups([], 0, 1), 2)
    assert counters["stats"]["unique_graphs"] == compiled
