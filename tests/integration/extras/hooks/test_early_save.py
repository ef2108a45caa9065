"""Tests of the save that a script makes before it leaves its node. All ranks must save after the same step."""

from __future__ import annotations

from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from launcher.extras.hooks import early_save
from launcher.extras.hooks.early_save import NOT_SAVED_FILE, REQUEST_FILE, SAVED_FILE, EarlySave


class FakeStore:
    """An in-memory replacement for torch's store."""

    def __init__(self) -> None:
        self.values: dict[str, Any] = {}

    def set(self, name: str, text: str) -> None:
        self.values[name] = text.encode()

    def get(self, name: str) -> bytes:
        return bytes(self.values[name])

    def check(self, names: list[str]) -> bool:
        return all(name in self.values for name in names)

    def add(self, name: str, number: int) -> int:
        self.values[name] = int(self.values.get(name, 0)) + number
        return int(self.values[name])


class Rank:
    """A rank of a script that saves on request."""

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
def test_early_save_happens_after_same_step_on_all_ranks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, late: int
) -> None:
    store = FakeStore()
    monkeypatch.setattr(early_save, "default_store_and_size", lambda: (store, 3))
    ranks = [Rank(tmp_path, number) for number in range(3)]
    ranks[0].early._is_requested = True
    for step in range(40):
        monkeypatch.setattr(ranks[2].early, "_last_poll_at", 0.0 if step >= late else float("inf"))
        for rank in ranks:
            rank.step()

    (first,) = ranks[0].saved
    assert [rank.saved for rank in ranks] == [[first]] * 3
    assert (first > 1 + early_save.STEPS_AHEAD) is bool(late), (
        "the first try should fail if a rank receives the request late"
    )
    assert (tmp_path / SAVED_FILE).exists()


def test_hooks_write_not_saved_marker_if_script_ignores_early_save_request(tmp_path: Path) -> None:
    rank = Rank(tmp_path, 0, saves=False)
    rank.early._is_requested = True
    for _ in range(3):
        rank.step()
    assert rank.saved == [2]
    assert (tmp_path / NOT_SAVED_FILE).exists()


def test_rank_0_detects_early_save_request_file(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.undo()
    monkeypatch.setattr(early_save, "POLL_INTERVAL_SECONDS", 0.01)
    rank = Rank(tmp_path, 0)
    (tmp_path / REQUEST_FILE).touch()
    rank.early._wait_for_request()
    assert rank.early._is_requested


def test_early_save_makes_transformers_trainer_save_unless_save_strategy_is_no(tmp_path: Path) -> None:
    rank = Rank(tmp_path, 0)
    handler = type("CallbackHandler", (), {"on_step_end": lambda self, args, state, control: control})
    rank.early.on_transformers_import(SimpleNamespace(CallbackHandler=handler))

    def should_save(strategy: str) -> bool:
        control = SimpleNamespace(should_save=False)
        return bool(handler().on_step_end(SimpleNamespace(save_strategy=strategy), None, control).should_save)

    assert not should_save("steps")
    rank.early.is_due = True
    assert should_save("steps")
    assert not should_save("no")


def test_failure_to_report_early_save_does_not_raise_in_user_script(tmp_path: Path, capsys) -> None:
    rank = Rank(tmp_path, 0)
    (tmp_path / SAVED_FILE).mkdir()
    rank.early.is_due = True

    rank.early.before_step()

    assert "cannot report the requested save" in capsys.readouterr().err
