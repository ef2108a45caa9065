"""transformers' `get_last_checkpoint` skips an interrupted save, and is otherwise unchanged."""

from __future__ import annotations

import os
from types import SimpleNamespace

import pytest

from launcher.extras.hooks.last_checkpoint import wrap_get_last_checkpoint


@pytest.mark.parametrize(
    ("states", "interrupted", "expected"),
    [
        ({9: "{}", 10: "{}"}, None, 10),
        ({8: "{}", 9: "{}", 10: None}, 10, 9),
        ({9: "{}", 10: '{"global'}, None, 9),
        ({9: "{}", 10: "{}"}, 10, 9),
        ({10: None}, 10, None),
        ({10: "{}"}, 10, 10),
        ({9: None, 10: None}, None, 10),
    ],
    ids=[
        "complete",
        "interrupted",
        "interrupted in an earlier job",
        "a shard is missing",
        "the first save was interrupted",
        "the first save had finished",
        "not written by the Trainer",
    ],
)
def test_latest_complete_checkpoint_is_chosen(tmp_path, states, interrupted, expected) -> None:
    for step, state in states.items():
        (tmp_path / f"checkpoint-{step}").mkdir()
        if state:
            (tmp_path / f"checkpoint-{step}/trainer_state.json").write_text(state)
    module = SimpleNamespace(get_last_checkpoint=lambda folder: os.path.join(folder, "checkpoint-10"))
    wrap_get_last_checkpoint(module, lambda path: path.endswith(f"-{interrupted}"))

    assert module.get_last_checkpoint(tmp_path) == (expected and str(tmp_path / f"checkpoint-{expected}"))
