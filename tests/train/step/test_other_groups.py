"""A group that cannot read its data moves only if the other groups keep training."""

from __future__ import annotations

import errno
import random
import threading
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest

from launcher.checkpoints.on_disk import list_checkpoints
from launcher.common.events import Event, append_events
from launcher.common.protocol.exit_causes import Cause, RankExit
from launcher.data.identity import VerifiedFile, inspect_dataset, verified_files
from launcher.run.directory import RunDir
from launcher.train.runtime.recorder import Recorder
from launcher.train.step import other_groups, token_reader
from tests.support.data_files import write_tokens
from tests.support.real_groups import Rank, run_groups

pytestmark = [pytest.mark.torch, pytest.mark.filterwarnings("default")]

EVENTS = {
    "commit": ("commit", {"step": 5, "committed": True}),
    "local step": ("progress", {"titan_step": 5}),
    "failed commit": ("commit", {"step": 5, "committed": False}),
    "retry": ("busy", {"what": "data"}),
    "exit": ("exit", {"code": 1}),
}
#: What a group does after its latest step, and whether that proves that it can read.
BEHAVIORS = {
    "trains": (["failed commit", "commit", "commit"], True),
    "trains between syncs": (["local step", "local step"], True),
    "reaches the missing file": (["commit", "retry", "failed commit"], False),
    "fails every step": (["failed commit"] * 3, False),
    "exits": (["exit"], False),
    "has lost its node": ([], False),
}


class OtherGroups:
    """Writes the events of groups 1 and up while group 0 sleeps on a virtual clock."""

    def __init__(self, folder: Path, behaviors: list[str], step_seconds: float) -> None:
        folder.mkdir()
        self.now = 1.0
        self._run = RunDir(folder)
        self.recorder = Recorder(str(self._run.events(0)), replica=0, rank=0, attempt=1)
        self._pending = []
        for replica, behavior in enumerate(behaviors, 1):
            self._run.log(replica, "out").touch()
            for number, name in enumerate(["commit"] * 3 + BEHAVIORS[behavior][0], -2):
                kind, fields = EVENTS[name]
                self._pending.append(Event(t=1000 + number * step_seconds, kind=kind, replica=replica, fields=fields))
        self.sleep(999)

    def monotonic(self) -> float:
        return self.now

    def sleep(self, seconds: float) -> None:
        self.now += seconds
        for event in self._pending:
            if event.t <= self.now:
                append_events(self._run.events(event.replica), event)
        self._pending = [event for event in self._pending if event.t > self.now]


def test_node_is_blamed_only_after_new_steps_of_another_group(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(other_groups, "max_over_ranks", lambda *values: values)
    for seed in range(20):
        rng = random.Random(seed)
        behaviors = rng.choices(list(BEHAVIORS), k=rng.randint(0, 3))
        step_seconds = rng.choice([3, 20, 240])
        others = OtherGroups(tmp_path / str(seed), behaviors, step_seconds)
        monkeypatch.setattr(other_groups, "time", others)

        is_blamed = other_groups.wait_for_steps_of_others(others.recorder, SimpleNamespace(is_set=False)) > 0

        assert is_blamed == any(BEHAVIORS[each][1] for each in behaviors), f"seed {seed}"
        if is_blamed or not {"has lost its node", "fails every step"} & set(behaviors):
            assert others.now <= 1002 + 3 * step_seconds, f"seed {seed}"


@pytest.mark.parametrize("fault", ["missing", "blocked"])
@pytest.mark.parametrize("behavior", ["trains", "reaches the missing file"])
def test_starting_group_moves_only_if_another_group_trains(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, one_rank: None, fault: str, behavior: str
) -> None:
    path = str(tmp_path / "set")
    write_tokens(tmp_path / "set" / "tokens", range(50))
    others = OtherGroups(tmp_path / "tft-1", [behavior], 10)
    fingerprints = {path: inspect_dataset(path)[0].fingerprint}
    reader = token_reader.TokenReader(others.recorder, SimpleNamespace(is_set=False), fingerprints)
    monkeypatch.setattr(other_groups, "time", others)
    monkeypatch.setattr(token_reader, "READ_TIMEOUT_SECONDS", -1.0)
    if fault == "missing":
        Path(path).rename(tmp_path / "away")
    else:
        monkeypatch.setattr(token_reader, "RETRY_INTERVAL_SECONDS", 0.0)
        monkeypatch.setattr(token_reader, "verified_files", lambda _: threading.Event().wait(1) or verified_files(path))

    if behavior == "trains":
        with pytest.raises(RankExit, match=path) as stop:
            reader.find_files(path)
        assert stop.value.exit_info.cause is Cause.UNFIT_NODE
    elif fault == "missing":
        with pytest.raises(ValueError, match=path):
            reader.find_files(path)
    else:
        assert len(reader.find_files(path)) == 1


def fail_reads_of_second_rank(rank: Rank, *, groups: set[int], code: int) -> tuple[Cause | None, int]:
    """Return the cause of the rank's failure, if any, and its number of steps."""
    token_reader.READ_TIMEOUT_SECONDS = -1.0
    other_groups.POLL_INTERVAL_SECONDS = 0.1
    rank.components.recorder.attach_to_torchft()
    has_exited = rank.folder / "has-exited"

    def read(*_: object) -> bytes:
        raise OSError(code, "the mount is lost")

    def before_try(step: int) -> None:
        if step == 2 and rank.group in groups and rank.index == 1:
            VerifiedFile.read = read
        rank.components.stop_request.is_set = has_exited.exists()

    cause = None
    try:
        rank.train(before_try)
    except SystemExit as error:
        has_exited.touch()
        cause = error.exit_info.cause if error.code else None
    return cause, rank.membership.manager.current_step()


@pytest.mark.parametrize("code", [errno.ENOENT, pytest.param(errno.ESTALE, marks=pytest.mark.release)])
def test_only_the_rank_that_cannot_read_fails_and_its_group_saves_nothing(tmp_path: Path, code: int) -> None:
    scenario = partial(fail_reads_of_second_rank, groups={0}, code=code)
    affected, ((cause, last_step), _) = run_groups(
        tmp_path, scenario, "--training.steps=450", "--checkpoint.interval=500"
    )
    assert affected == [(None, 3), (Cause.UNFIT_NODE, 3)]
    assert cause is None
    assert [step for step, _ in list_checkpoints(tmp_path / "checkpoint")] == [last_step]


@pytest.mark.parametrize(
    ("code", "causes"),
    [
        (errno.ENOENT, [Cause.MISMATCH] * 2),
        pytest.param(errno.ESTALE, [None, Cause.CRASH], marks=pytest.mark.release),
    ],
)
def test_groups_save_and_mark_no_node_as_unfit_if_none_can_read(tmp_path: Path, code: int, causes: list) -> None:
    results = run_groups(tmp_path, partial(fail_reads_of_second_rank, groups={0, 1}, code=code))
    assert results == [[(cause, 3) for cause in causes]] * 2
    assert [step for step, _ in list_checkpoints(tmp_path / "checkpoint")] == [3]
