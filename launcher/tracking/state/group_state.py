"""The state of a replica group and its latest attempt. Times are Unix seconds."""

from __future__ import annotations

import enum
import math
import statistics
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field

from launcher.common.events.event_types import Event
from launcher.tracking.state.culprits import Culprit
from launcher.tracking.state.incidents import CommitInterval, Evidence, Incident

#: Number of recent commit intervals, step durations and compute time samples to keep.
COMMIT_INTERVALS_KEPT = 10
DURATIONS_KEPT = 10
BUSY_SAMPLES_KEPT = 5
#: Upper bound for a requeue onto idle nodes, including the Epilog and Slurm's delay.
REQUEUE_SECONDS = 300.0


class GroupState(enum.Enum):
    """The lifecycle stage of a replica group, from pending in Slurm to done."""

    PENDING = "PENDING"  # in Slurm's queue, not started yet
    REQUEUED = "REQUEUED"  # requeued, waiting for Slurm's BeginTime or for a node
    STARTING = "STARTING"  # the launcher is running, but the group is not in the quorum yet
    WAITING = "WAITING"  # in the quorum, waiting for other groups before it can train
    HEALING = "HEALING"  # in the quorum, copying the state from a peer
    TRAINING = "TRAINING"  # in the quorum and committing
    STALLED = "STALLED"  # alive but not joining while others wait (`tracking/state/late_groups.py`)
    LOST = "LOST"  # left the quorum without having finished
    DONE = "DONE"  # trained to the last step, or left the run
    UNUSED = "UNUSED"  # only reported: done without having trained a step


#: States in which a group can be in the quorum.
IN_QUORUM = (GroupState.WAITING, GroupState.HEALING, GroupState.TRAINING, GroupState.STALLED)


@dataclass(slots=True, kw_only=True)
class AttemptState:
    """The progress, metrics, problems and outcome of one attempt (launch) of a replica group."""

    attempt: int = 0
    """The attempt number assigned by the group's launcher, or 0 if it is unknown."""
    launched_at: float = 0.0
    last_event: float = 0.0
    """Time of the latest event that names this attempt."""
    nodes: tuple[str, ...] = ()
    task: str = ""
    """The Slurm task that launched the attempt, or empty if its launch event was lost."""
    startup_phases: dict[str, float] = field(default_factory=dict)
    """Seconds spent in each startup phase: imports, model, quorum and first step."""
    ready_at: float = math.inf
    """When the ranks had built the model and began to request a quorum."""

    # Training:
    has_trained: bool = False
    healed_step: int = 0
    """The step of the weights that the latest heal delivered."""
    last_commit: float | None = None
    commit_intervals: deque[CommitInterval] = field(default_factory=lambda: deque(maxlen=COMMIT_INTERVALS_KEPT))
    """The latest intervals between two commits, including those of normal length."""
    failed_commit_times: list[float] = field(default_factory=list)
    """Times of the failed commits since the last successful one."""
    problem: str = ""
    """The latest communication error since the last successful commit, or empty if there was none."""
    has_unreachable_peer: bool = False
    """Whether ``problem`` was caused by an unreachable peer group."""
    activity: str = ""
    """What the group is doing between steps, such as validation, or empty while it trains."""
    activity_since: float = 0.0
    saves: list[tuple[float, float]] = field(default_factory=list)
    """Start time and duration of each save since the last commit. One checkpoint may consist of many saves."""
    grace_until: float = 0.0
    """Until this time, the group is not expected to join a quorum because it is healing, compiling or saving."""
    busy_ranks: dict[int, tuple[str, float]] = field(default_factory=dict)
    """The latest operation that each rank announced, and when its grace period ends."""
    slowdowns: dict[str, str] = field(default_factory=dict)
    """The slower ways in which this attempt trains, each with the failure that it avoids."""
    latest_local_step: tuple[float, int] | None = None
    """Time and number of the latest local step with a semi-synchronous method."""

    missed_resume: tuple[int, str, str, str] | None = None
    """Set if the script did not resume from its checkpoint: that checkpoint's step, path and backup path, and the file
    that the script loaded instead."""
    incomplete_save: tuple[str, str] | None = None
    """The path that an earlier attempt left incomplete and, in a stored run, where it was moved."""

    # Metrics reported by the ranks:
    loss: float | None = None
    mfu: float | None = None
    """Model FLOPs utilization, in percent."""
    step_times_by_rank: dict[int, Mapping[str, float]] = field(default_factory=dict)
    """Duration of each part of a step, by rank."""
    busy_seconds: deque[float] = field(default_factory=lambda: deque(maxlen=BUSY_SAMPLES_KEPT))
    """Recent compute times for one micro-batch."""

    # Possible problems:
    evidence: list[Evidence] = field(default_factory=list)
    """Observations that may explain the group's next failure."""
    blocking_rank: Culprit | None = None
    quorum_id: int = 0
    """The quorum of the latest commit, or 0 if it is unknown."""
    superseded_commit_at: float = 0.0
    """When the group last committed a step in a quorum that a newer one had replaced, or 0 if it has not."""
    dropped_out_at: float = 0.0
    """When the group last left the quorum because it kept the others waiting, or 0 if it has not."""
    drop_outs_since_commit: int = 0
    throttle_reasons: dict[tuple[str, int], list[str]] = field(default_factory=dict)
    """Throttle reasons of each throttled GPU, keyed by node and GPU index."""
    throttled_at: dict[tuple[str, int], float] = field(default_factory=dict)
    action_times: dict[str, float] = field(default_factory=dict)
    silent_node: str = ""
    """The node that failed the guardian's latest probe."""
    lacks_only_lighthouse: bool = False
    """Whether the launcher responded to that probe, but could not reach the lighthouse."""
    restart_ordered_at: float = 0.0
    """When the guardian first ordered a restart since the group's last commit."""

    # Outcome:
    has_ended: bool = False
    """Whether the launcher has reported the attempt's exit."""
    ended_cleanly: bool = False
    """Whether the group finished, exited with code 0 or was removed by scaling down, so that it is not restarted."""
    left_quorum_at: float | None = None
    """Time of the first quorum without this attempt, if the attempt left in order."""
    has_left: bool = False
    """Whether the group left the run on request before the last step. A surplus group on an idle node may leave at any
    time."""
    leaves_as_planned: bool = False
    """Whether the launcher asked the ranks to leave for a time limit or a move."""
    restarts_in_place: bool = False
    was_requeued: bool = False
    """Whether Slurm has reported the requeue of the attempt's task."""
    has_requeue_in_log: bool = False
    """Whether the task's log shows that Slurm accepted a requeue, which no guardian may have seen."""
    ended_before_array: bool = False
    """Whether the attempt's task ended while other tasks of the run's first array continued."""
    was_task_stopped: bool = False
    """Whether Slurm has reported that the group's last task is ending without a failure."""
    was_task_cancelled: bool = False
    """Whether Slurm has then reported that task as cancelled."""
    fatal_error: str = ""
    """A description of the failure if the launcher gave up on the group, otherwise empty."""
    failed_starts: list[float] = field(default_factory=list)
    """When the guardian requeued each later task that failed before it launched the next attempt."""

    @property
    def restart_pending_since(self) -> float:
        """When the guardian ordered a restart that is still pending, or infinity."""
        is_pending = self.restart_ordered_at > (self.last_commit or 0.0) and not self.has_ended
        return self.restart_ordered_at if is_pending else math.inf

    def node_seconds(self, released_at: float) -> float:
        return len(self.nodes) * max(0.0, released_at - self.launched_at)

    def record_startup_phase(self, phase: str, t: float) -> None:
        """Record the duration of a startup phase the first time that it ends."""
        if self.launched_at and phase not in self.startup_phases:
            self.startup_phases[phase] = round(max(0.0, t - self.launched_at - sum(self.startup_phases.values())), 3)


@dataclass(slots=True, kw_only=True)
class GroupStatus:
    """The state of one replica group across all of its attempts."""

    replica: int
    name: str = ""
    state: GroupState = GroupState.PENDING
    since: float = 0.0
    """When the group entered its current state."""
    latest_attempt: AttemptState = field(default_factory=AttemptState)

    joined_quorum: tuple[int, float] = 0, 0.0
    """ID and time of the latest quorum that the group reported. Updated only while no members are known from lighthouse
    events."""
    member_ids: set[str] = field(default_factory=set)
    """The torchft replica IDs under which the group has joined a quorum. Each attempt has a different ID."""
    step: int = 0
    """The run's step after the group's latest commit. With a semi-synchronous method, this counts syncs."""
    highest_step: int = 0
    """The highest step that the group has committed. It exceeds ``step`` after a rollback to a checkpoint."""
    commits: int = 0
    reports_commits: bool = False
    """Whether the group reports its own commits. Otherwise, they are inferred from other groups or from the lighthouse,
    which logs the start of the next step."""
    failed_commits: int = 0
    latest_error: str = ""
    """The `ExitInfo.error` of the group's latest entry in `RunState.failures_since_progress`."""
    drop_outs: int = 0
    """How often the group left the quorum by itself, because it kept the others waiting."""
    step_durations: deque[float] = field(default_factory=lambda: deque(maxlen=DURATIONS_KEPT))

    placed_at: float = 0.0
    """When the group was launched on its current nodes, ignoring in-place restarts."""
    earlier_node_seconds: float = 0.0
    """The `node_seconds` of the attempts before the latest one."""
    requeue_requested_at: float = 0.0
    """When its launcher or the guardian last asked Slurm to requeue it."""
    requeues: int = 0
    """Number of attempts that the guardian has requeued since the group last made progress."""
    own_requeues: int = 0
    """Number of requeues after a failure that its launcher has requested since then."""
    unproductive_since: float = math.inf
    """Since when the group has had nodes without a commit. A long wait in the queue restarts this time."""
    excluded_nodes: Sequence[str] = ()
    """The nodes that the guardian most recently excluded for this group in Slurm."""
    task_launches: dict[str, float] = field(default_factory=dict)
    """The Slurm tasks that have launched the group, mapped to the time of their latest launch."""
    has_unnamed_launches: bool = False
    """Whether a launch event did not name its task."""
    replacement_requested_at: float = 0.0
    """When the guardian last tried to submit a new task for this group."""
    replaced_at: float = 0.0
    """When the guardian last confirmed such a submission."""
    was_removed: bool = False
    """Whether the group was ever removed by scaling down."""
    required_nodes: int = 0
    """The node count needed to load the group's checkpoint, or 0 to use the run's setting."""
    xids: dict[tuple[str, int, int], float] = field(default_factory=dict)
    """Time of the latest report of each GPU error, keyed by node, GPU index and Xid number."""

    def start_attempt(self, attempt: int, nodes: tuple[str, ...], t: float, task: str = "") -> None:
        if not self.latest_attempt.restarts_in_place and attempt != self.attempt:
            self.placed_at = t
            if self.has_waited_long(t):
                self.unproductive_since = t
        previous = self.latest_attempt
        self.earlier_node_seconds += previous.node_seconds(t if previous.restarts_in_place else previous.last_event)
        self.latest_attempt = AttemptState(attempt=attempt, launched_at=t, last_event=t, nodes=nodes, task=task)
        if not previous.has_trained:  # The new attempt finds the same files.
            self.latest_attempt.incomplete_save = previous.incomplete_save
        if task:
            self.task_launches[task] = t
        else:
            self.has_unnamed_launches = True
        self.state = GroupState.STARTING
        self.since = t

    def node_seconds(self, now: float) -> float:
        """Return how long the group has occupied its nodes, summed over the nodes. Time in the queue does not count."""
        attempt = self.latest_attempt
        return self.earlier_node_seconds + attempt.node_seconds(now if self.is_running else attempt.last_event)

    def has_waited_long(self, t: float) -> bool:
        """Return True if a group without nodes has waited for longer than a requeue takes."""
        return t - max(self.since, self.requeue_requested_at) > REQUEUE_SECONDS

    def set_state(self, state: GroupState, t: float) -> None:
        """Enter ``state`` at ``t``, unless a later change is known."""
        if state is not self.state and t >= self.since:
            self.state = state
            self.since = t

    def readmit(self, t: float) -> None:
        """Make a group that left early PENDING again after a resize."""
        self.since = self.since or t
        if self.latest_attempt.has_left and self.state is GroupState.DONE:
            self.latest_attempt.has_left = False
            self.latest_attempt.ended_cleanly = False
            self.latest_attempt.evidence = []
            self.set_state(GroupState.PENDING, t)

    def is_stale_event(self, event: Event) -> bool:
        """Return True if ``event`` is from an earlier attempt."""
        if event.attempt is not None:
            return event.attempt < self.attempt
        if not self.latest_attempt.launched_at:  # Its node, if any, comes from an address in the lighthouse log.
            return False
        return bool(self.nodes) and (event.host or self.host) not in self.nodes

    @property
    def attempt(self) -> int:
        return self.latest_attempt.attempt

    @property
    def attempts(self) -> int:
        """The number of attempts that the launcher or the lighthouse has seen."""
        return max(self.attempt, len(self.member_ids))

    @property
    def guardian_requeues(self) -> int:
        """The `requeues`, plus those of the tasks that have failed to launch the group since its latest attempt."""
        return self.requeues + len(self.latest_attempt.failed_starts)

    @property
    def is_running(self) -> bool:
        """Whether the group's processes are presumably alive.

        This is only a belief, because a lost node cannot report the exit of its processes.
        """
        return self.state in (GroupState.STARTING, *IN_QUORUM) and not self.latest_attempt.has_ended

    @property
    def has_failed_probe(self) -> bool:
        """Whether the group has been absent since it failed the guardian's probe."""
        attempt = self.latest_attempt
        has_left_in_order = attempt.lacks_only_lighthouse and attempt.has_ended  # Its task needs no replacement.
        is_absent = self.state not in IN_QUORUM and attempt.action_times.get("probe", 0.0) > self.since
        return is_absent and not has_left_in_order

    @property
    def is_late(self) -> bool:
        """Whether the group has dropped out, and has neither committed nor exited since."""
        return self.latest_attempt.drop_outs_since_commit > 0 and not self.latest_attempt.has_ended

    @property
    def nodes(self) -> tuple[str, ...]:
        return self.latest_attempt.nodes

    @property
    def host(self) -> str:
        """The group's first node, where its launcher runs."""
        return self.nodes[0] if self.nodes else ""

    @property
    def nodes_label(self) -> str:
        """The first node and the number of additional nodes, such as ``node1 +3``."""
        return f"{self.host} +{len(self.nodes) - 1}" if len(self.nodes) > 1 else self.host

    def has_dropped_out(self, incident: Incident) -> bool:
        """Return True if the group's latest drop-out belongs to ``incident``."""
        return any(item.t == self.latest_attempt.dropped_out_at for item in incident.evidence)

    @property
    def step_seconds(self) -> float:
        """Median duration of the group's recent steps, or 0 if it is unknown."""
        return statistics.median(self.step_durations) if self.step_durations else 0.0
