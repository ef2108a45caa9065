"""A script saves before it leaves its node: all ranks after the same step, however late one of them hears of it."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.train.hooks import early_save
from launcher.train.hooks.early_save import NOT_SAVED_FILE, REQUEST_FILE, SAVED_FILE, EarlySave


class Store:
    """In place of that of torch."""

    def __init__(self) -> None:
        self.said: dict[str, Any] = {}

    def set(self, name: str, text: str) -> None:
        self.said[name] = text.encode()

    def get(self, name: str) -> bytes:
        return bytes(self.said[name])

    def check(self, names: list[str]) -> bool:
        return all(name in self.said for name in names)

    def add(self, name: str, number: int) -> int:
        self.said[name] = int(self.said.get(name, 0)) + number
        return int(self.said[name])


class Rank:
    """A script that saves when it is told to."""

    def __init__(self, folder: Path, number: int, *, saves: bool = True) -> None:
        local = folder / f"node{number}"
        local.mkdir()
        env = {"RANK": str(number), "TFT_RANKS": str(folder), "TFT_SOCKETS": str(local)}
        self.steps = SimpleNamespace(local_step=0, after_step=[])
        self.early = EarlySave(env, self.steps, lambda: saves)  # type: ignore[arg-type]
        self.saved: list[int] = []

    def step(self) -> None:
        self.early.before_step()
        self.steps.local_step += 1
        self.early.after_step()
        if Path(self.early._flag_file).exists():
            self.saved.append(self.steps.local_step)


@pytest.fixture(autouse=True)
def _no_waiting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(early_save, "POLL_INTERVAL_SECONDS", 0.0)
    monkeypatch.setattr(early_save, "POST_SAVE_WAIT_SECONDS", 0.0)
    monkeypatch.setattr(EarlySave, "_wait_for_request", lambda self: None)


@pytest.mark.parametrize("late", [0, 6])
def test_all_ranks_save_after_the_same_step(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late: int) -> None:
    store = Store()
    monkeypatch.setattr(early_save, "default_store_and_size", lambda: (store, 3))
    ranks = [Rank(tmp_path, number) for number in range(3)]
    ranks[0].early._is_requested = True
    for step in range(40):
        monkeypatch.setattr(ranks[2].early, "_last_poll_at", 0.0 if step >= late else float("inf"))
        for rank in ranks:
            rank.step()

    (first,) = ranks[0].saved
    assert [rank.saved for rank in ranks] == [[first]] * 3
    assert (first > 1 + early_save.STEPS_AHEAD) is bool(late), "the first try fails if one has not heard of it"
    assert (tmp_path / SAVED_FILE).exists()


def test_a_script_that_does_not_save_says_so_at_once(tmp_path: Path) -> None:
    alone = Rank(tmp_path, 0, saves=False)
    alone.early._is_requested = True
    for _ in range(3):
        alone.step()
    assert alone.saved == [2]
    assert (tmp_path / NOT_SAVED_FILE).exists()


def test_the_first_rank_hears_the_wish_of_the_launcher(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    monkeypatch.setattr(early_save, "POLL_INTERVAL_SECONDS", 0.01)
    alone = Rank(tmp_path, 0)
    (tmp_path / REQUEST_FILE).touch()
    alone.early._wait_for_request()
    assert alone.early._is_requested


def test_the_trainer_of_transformers_saves_by_itself(tmp_path: Path) -> None:
    alone = Rank(tmp_path, 0)
    handler = type("CallbackHandler", (), {"on_step_end": lambda self, args, state, control: control})
    alone.early.on_transformers_import(SimpleNamespace(CallbackHandler=handler))

    def asked(strategy: str) -> bool:
        control = SimpleNamespace(should_save=False)
        return bool(handler().on_step_end(SimpleNamespace(save_strategy=strategy), None, control).should_save)

    assert not asked("steps")
    alone.early.is_due = True
    assert asked("steps")
    assert not asked("no")


def test_a_failure_to_report_the_save_does_not_reach_the_script(tmp_path: Path, capsys) -> None:
    rank = Rank(tmp_path, 0)
    (tmp_path / SAVED_FILE).mkdir()
    rank.early.is_due = True

    rank.early.before_step()

    assert "cannot report the requested save" in capsys.readouterr().err
