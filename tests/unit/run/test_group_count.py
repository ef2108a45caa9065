"""A run's current size, and the wait for its groups."""

import pytest

from launcher.common.events.event_types import ResizeEvent
from launcher.jobs.runs import record_user_event
from launcher.run.directory import RunDir
from launcher.train.membership.startup_wait import StartupWait


@pytest.mark.parametrize(
    ("sizes", "groups", "may_start"),
    [([], 1, False), ([1], 1, True), ([2], 1, False), ([2], 2, True), ([1, 3], 1, False)],
)
def test_first_step_waits_for_lost_groups_but_not_for_removed_ones(tmp_path, sizes, groups, may_start):
    run = RunDir(tmp_path)
    wait = StartupWait(expected_groups=3, min_groups=3, seconds=0.0, run=run)
    for time, size in enumerate(sizes, 1):
        record_user_event(run, ResizeEvent(t=time, replicas=size))
    assert not wait.is_over(groups, now=1e9)
    assert wait.has_all_remaining_groups(groups) == may_start
