"""Run states with training metrics."""

from __future__ import annotations

from launcher.tracking.state.run_state import RunState
from tests.support.events import training_state, with_manifest

DATASETS = ({"name": "c4", "share": 0.7, "tokens": 10**9}, {"name": "mine", "share": 0.3, "tokens": 6000})


def state_with_data() -> RunState:
    return with_manifest(training_state(2, 0.5), tokens_per_step=1000, datasets=DATASETS)  # 20 steps in 10 s, of 1000
