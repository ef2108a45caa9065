"""``--max-skipped-steps`` in the trainers, with one rank."""

from __future__ import annotations

import json
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from tests.support.two_groups import two_group_manager

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]


@pytest.fixture
def poisoned(trainer: Make, monkeypatch: pytest.MonkeyPatch) -> Make:
    """Create trainers whose gradients are NaN in the given steps, which are numbered from 1."""

    def make(bad_steps: set[int], *flags: str, limit: int = 1, **options: Any) -> Any:
        monkeypatch.setenv("TFT_MAX_SKIPPED_STEPS", str(limit))
        made = trainer(*flags, **options)
        made._model.module.norm.register_forward_hook(
            lambda _module, _inputs, output: (
                output * float("nan" if made._manager.current_step() + 1 in bad_steps else 1)
            )
        )
        return made

    return make


def recorded(folder: Path, kind: str, field: str, name: str = "run") -> dict[int, Any]:
    events = map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())
    return {event["step"]: event[field] for event in events if event["kind"] == kind}


@pytest.mark.parametrize("uses_torchtitan", [False, True])
def test_a_skipped_step_leaves_the_weights_unchanged(poisoned: Make, tmp_path: Path, uses_torchtitan: bool) -> None:
    from launcher.train.torchtitan_trainer import TorchtitanTrainer

    made = poisoned({2, 4}, kind=TorchtitanTrainer if uses_torchtitan else None)
    made.run()

    weights = recorded(tmp_path, "weights", "hash")
    assert weights[1] == weights[2] != weights[3] == weights[4]
    assert all(tensor.isfinite().all() for tensor in made._model.state())
    assert recorded(tmp_path, "skipped", "in_a_row") == {2: 1, 4: 1}
    assert recorded(tmp_path, "skipped", "data")[2] == f"samples 7 to 12 of the run, from {tmp_path / 'data'}"
    assert list(recorded(tmp_path, "metrics", "loss")) == [1, 3]


@pytest.mark.parametrize(
    ("limit", "message"),
    [(0, r"step 2 is infinite.*submit with --max-skipped-steps N"), (2, r"step 4 is infinite.*The 2 preceding")],
)
def test_the_run_stops_beyond_the_limit(poisoned: Make, limit: int, message: str) -> None:
    with pytest.raises(SystemExit, match=message):
        poisoned({2, 3, 4}, limit=limit).run()


@pytest.mark.parametrize("sums", ["exact", "float8"])
def test_the_weights_do_not_depend_on_groups_or_a_resume(
    poisoned: Make, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, sums: str
) -> None:
    monkeypatch.setenv("TFT_SUMS", sums)
    poisoned({2}, "--checkpoint.enable", "--checkpoint.interval=2").run()
    expected = recorded(tmp_path, "weights", "hash")

    shared = poisoned({2}, name="shared")
    shared._membership.manager = two_group_manager(shared)  # also fails step 2 twice for another reason
    shared.run()
    assert recorded(tmp_path, "weights", "hash", "shared") == expected

    checkpoint = f"--checkpoint.initial_load_path={tmp_path / 'run/checkpoint/step-2'}"
    poisoned({2}, checkpoint, "--checkpoint.no_initial_load_model_only", name="resumed").run()
    assert recorded(tmp_path, "weights", "hash", "resumed") == {3: expected[3], 4: expected[4]}


def test_a_joining_group_adopts_the_history_of_the_others() -> None:
    from launcher.train.non_finite import NonFiniteSteps

    survivor, restarted, lagging = (NonFiniteSteps(5) for _ in range(3))
    for step in (1, 2, 3):
        lagging.record_skip(step)
    for step in (7, 8):
        survivor.record_skip(step)
    survivor.record_failure(9)

    groups = survivor, restarted, lagging
    histories = sum(group.history(9, number, 3) for number, group in enumerate(groups))
    for group in groups:
        group.merge(9, histories)
        assert (group.has_failed(9), group.skipped_before(9)) == (True, 2)
