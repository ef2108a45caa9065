"""The invariants of the checks within a long step hold for random batches and numbers of groups."""

from __future__ import annotations

import math
import random

from launcher.data.step_layout import plan_layout
from launcher.train.step.long_steps import MAX_CHECK_INTERVAL, split_into_stretches


def test_all_groups_check_equally_often_and_before_they_send_gradients() -> None:
    rng = random.Random(0)
    for _ in range(60):
        initial_groups = rng.randint(1, 64)
        count = rng.randint(initial_groups, 200)
        usual_share = math.ceil(count / initial_groups)
        layout = plan_layout(count, rng.randint(1, 7), rng.choice([0, 50]))
        splits = [split_into_stretches(share, layout.largest_share, usual_share) for share in layout.shares]

        longest_stretch = 2 * min(usual_share, MAX_CHECK_INTERVAL)
        for share, stretches in zip(layout.shares, splits, strict=True):
            assert [number for stretch in stretches for number in stretch] == list(share)
            assert len(stretches) == len(splits[0])
            assert stretches[-1][-1:] == share[-1:]
            assert max(map(len, stretches)) <= longest_stretch
            assert (len(stretches) > 1) == (layout.largest_share > longest_stretch)
