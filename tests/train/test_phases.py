"""A training goes on with other data: the step and the state of the optimizer stay."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from launcher.data import phases
from tests.conftest import write_tokens
from tests.train.conftest import STEPS, result

pytestmark = [pytest.mark.torch, pytest.mark.usefixtures("one_rank"), pytest.mark.filterwarnings("default")]
Make = Callable[..., Any]


def test_another_phase_keeps_the_step_and_the_optimizer(trainer: Make, tmp_path: Path) -> None:
    first = trainer("--checkpoint.enable", "--lr_scheduler.total_steps=9")
    first.run()
    saved = tmp_path / "run" / "checkpoint" / f"step-{STEPS}"
    begin = (f"--checkpoint.initial_load_path={saved}", "--checkpoint.no_initial_load_model_only")
    longer = (*begin, "--training.steps=6", "--lr_scheduler.total_steps=9", "--checkpoint.enable")
    other = (*longer, "--training.seq_len=32", "--training.global_batch_size=4")
    with pytest.raises(SystemExit, match="was saved with different training data"):
        trainer(*other, name="by accident")

    data = str(tmp_path / "data")
    over = phases.serialize_phases(
        [phases.Phase(dataset="debug", dataset_path=data, seq_len=16, samples=6, last=STEPS)]
    )
    second = trainer(*other, f"--training.phases={over}", name="second")
    assert second._manager.current_step() == STEPS
    for mine, theirs in zip(second._model.state(), first._model.state(), strict=True):
        assert mine.shape != theirs.shape or mine.equal(theirs), "of the positions only"
    second.run()
    assert list(result(tmp_path, "second")) == [5, 6]

    again = (f"--checkpoint.initial_load_path={tmp_path}/second/checkpoint/step-6", *longer[1:], *other[-2:])
    goes_on = trainer(*again, f"--training.phases={over}", "--training.steps=7", name="third")
    assert goes_on._manager.current_step() == 6


def test_a_phase_reads_on_where_the_one_before_has_ended(tmp_path: Path) -> None:
    from launcher.data.mix import parse_mix
    from launcher.data.samples import MixedDataset, TokenDataset

    for name in "a", "b":
        write_tokens(tmp_path / name / "tokens", range(1000))
    whole = TokenDataset(str(tmp_path / "a"), 5, 1).batch(0, 50).tolist()
    over = [phases.Phase(dataset="a", dataset_path=f"{tmp_path}/a", seq_len=5, samples=4, last=5, skipped=1)]
    read = phases.tokens_read(over)
    assert (
        MixedDataset(parse_mix("a", f"{tmp_path}/a"), 5, 1, start_position=5 * 6, tokens_read=read)
        .batch(5 * 6, 26)
        .tolist()
        == whole[24:]
    )
    mix = MixedDataset(parse_mix(f"{tmp_path}/a=1,{tmp_path}/b=1"), 5, 1, start_position=5 * 6, tokens_read=read)
    assert mix.batch(5 * 6 + 1, 1).tolist()[0] == whole[24]
