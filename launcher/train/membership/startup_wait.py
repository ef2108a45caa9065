"""Decide how long the first step waits for the replica groups that have not started yet."""

from __future__ import annotations

from dataclasses import dataclass

from launcher.common.logs import ignore_errors
from launcher.run.directory import RunDir
from launcher.run.group_count import read_group_count

#: How long the first step waits for the other groups after all groups were lost. It is short because a group that was
#: already down may never return.
RESTART_WAIT_SECONDS = 30.0


@dataclass(kw_only=True)
class StartupWait:
    """One group's wait. All times are monotonic."""

    expected_groups: int
    """The run's initial size. `lacks_groups` uses nothing else, because all ranks must agree on its result."""
    min_groups: int
    """Number of groups that is enough to start once the deadline has passed."""
    seconds: float
    run: RunDir | None = None
    deadline: float = 0.0

    def start(self, now: float) -> None:
        self.deadline = now + self.seconds

    def shorten_for_restart(self, now: float) -> None:
        self.deadline = min(self.deadline, now + RESTART_WAIT_SECONDS)

    def lacks_groups(self, groups: int) -> bool:
        return groups < self.expected_groups

    def is_over(self, groups: int, now: float) -> bool:
        """Return True if a quorum of ``groups`` may start without the others."""
        return groups >= self.min_groups and now > self.deadline

    def has_all_remaining_groups(self, groups: int) -> bool:
        """Return True if `launcher scale` has removed the groups that a quorum of ``groups`` lacks."""
        with ignore_errors(OSError):  # The wait asks again.
            if self.run and self.lacks_groups(groups):
                return groups >= read_group_count(self.run, self.expected_groups)
        return False
