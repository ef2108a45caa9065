"""The run's current quorum, and how long the replica groups have taken part in its quorums."""

from __future__ import annotations

from dataclasses import dataclass, field

from launcher.common.events.event_types import QuorumWait


@dataclass(slots=True)
class QuorumState:
    """What the lighthouse and the groups have reported about the quorum. Times are Unix seconds."""

    id: int = 0
    committed_id: int = 0
    """The latest quorum in which a group has reported a commit."""
    since: float | None = None
    """When the quorum or the target number of groups last changed."""
    step: int = 0
    """The highest member step when the quorum formed, which is the first step that its members commit together."""
    members: dict[int, str] = field(default_factory=dict)
    """The replica groups in the quorum, mapped to their torchft replica IDs."""
    duplicate_members: set[int] = field(default_factory=set)
    """Replica groups that are in the quorum twice."""
    waiting: QuorumWait = field(default_factory=QuorumWait)
    """The pending requests for the next quorum."""
    is_per_step: bool = False
    """Whether standalone logs show a trainer that requests a quorum at every step. The built-in one does not."""
    lighthouse_starts: int = 0
    max_size: int = 0
    """Number of replica groups in the largest quorum so far."""
    was_full: bool = False
    """Whether a quorum has ever contained all groups. Participation is measured from then on."""
    past_participation: tuple[float, float] = (0.0, 0.0)

    @property
    def has_events(self) -> bool:
        """Whether any lighthouse event has reported the members of a quorum."""
        return self.max_size > 0

    def participation_seconds(self, t: float, run_size: int) -> tuple[float, float]:
        """Return the actual and possible group-seconds since the first full quorum."""
        present, wanted = self.past_participation
        if self.was_full and self.since is not None:
            seconds = max(0.0, t - self.since)
            present += seconds * min(len(self.members), run_size)
            wanted += seconds * run_size
        return present, wanted

    def settle_participation(self, t: float, run_size: int) -> None:
        """Add the time until ``t``. Call this before the members or the run's size change."""
        self.past_participation = self.participation_seconds(t, run_size)
