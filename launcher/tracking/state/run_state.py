"""The state of a run: its replica groups, quorum, progress and incidents."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, field

from launcher.common.protocol.exit_causes import Cause
from launcher.data.batch_advice import elastic_step_size
from launcher.data.batch_schedule import ELASTIC, BatchSchedule, parse_entries
from launcher.run.loss_trend import LossTrend
from launcher.run.manifest import Manifest
from launcher.tracking.state.avoided_nodes import NodeHistory
from launcher.tracking.state.checkpoint_state import CheckpointState
from launcher.tracking.state.coverage import RUN_COVERAGE, STANDALONE_COVERAGE, Coverage
from launcher.tracking.state.goodput import GoodputLedger, IntervalContext, TimeSplit
from launcher.tracking.state.group_state import IN_QUORUM, GroupState, GroupStatus
from launcher.tracking.state.incidents import MAX_EVIDENCE, Evidence, Incident
from launcher.tracking.state.progress import TrainingProgress
from launcher.tracking.state.quorum_state import QuorumState
from launcher.tracking.state.reports import Reports
from launcher.tracking.state.slowdowns import SlowdownDetector
from launcher.tracking.state.timeline import Timeline
from launcher.tracking.state.weight_comparison import WeightLedger
from launcher.tracking.state.wording import STANDALONE_WORDING, WORDING_BY_KIND, Wording

#: Maximum age of evidence that is attributed to a new incident.
EVIDENCE_WINDOW_SECONDS = 180.0
#: Number of recent incidents that are checked for alerts, node failures and their cost to other groups.
RECENT_INCIDENTS = 64
#: The manifest used for standalone logs, which have none.
PLACEHOLDER_MANIFEST = Manifest(run="RUN", array_job_id=0, group_size=0, ranks_per_group=1, config="")


@dataclass(slots=True)
class RunState:
    """The state of a run, built by applying its events in order. Times are Unix seconds."""

    # Configuration:
    target_group_count: int = 0
    """The target number of replica groups, or 0 if it is unknown, as with standalone logs."""
    last_step: int | None = None
    """The final value of ``step``, or None if it is unknown."""
    manifest: Manifest = PLACEHOLDER_MANIFEST
    from_standalone_logs: bool = False
    """Whether the events come from individual log files. This selects the coverage, wording, rules and advice."""
    job_begun_at: float = 0.0
    """When the job began, if standalone logs also contain an earlier one."""

    # Membership:
    groups: dict[int, GroupStatus] = field(default_factory=dict)
    quorum: QuorumState = field(default_factory=QuorumState)

    # Progress:
    step: int = 0
    """The highest step (or sync) that the run has reached. A rollback does not lower it."""
    step_offset: int = 0
    """Difference between the training step and torchft's step, which is the one that the lighthouse reports."""
    progress: TrainingProgress = field(default_factory=TrainingProgress)
    timeline: Timeline = field(default_factory=Timeline)
    batch_schedule: BatchSchedule = field(default_factory=lambda: BatchSchedule(1))
    """The sizes of the steps, without entries if the batch is fixed."""
    batch_schedule_at: float = 0.0
    slowdown_detector: SlowdownDetector = field(default_factory=SlowdownDetector)
    weights: WeightLedger = field(default_factory=WeightLedger)
    checkpoints: CheckpointState = field(default_factory=CheckpointState)
    first_event: float | None = None
    last_event: float = 0.0
    cancelled: bool = False

    # Problems:
    incidents: list[Incident] = field(default_factory=list)
    last_incident: dict[int | None, Incident] = field(default_factory=dict)
    """The latest incident of each replica group. The key None is the lighthouse."""
    failures_since_progress: dict[int, list[str]] = field(default_factory=dict)
    """The reasons of each group's exits with code 1 since the run last reached a new step."""
    repeated_error: tuple[str, int] = ("", 0)
    """The `ExitInfo.error` of the latest of those exits, and how many in a row have had it."""
    reports: Reports = field(default_factory=Reports)
    nodes: NodeHistory = field(default_factory=NodeHistory)
    pending_drills: set[int | None] = field(default_factory=set)
    """Replica groups whose next incident is caused by a drill (an injected fault). None is the lighthouse."""

    # Cost:
    goodput: GoodputLedger = field(default_factory=GoodputLedger)
    steps_repeated: int = 0
    """Number of steps that failed to commit or were repeated after a rollback to a checkpoint."""
    latest_failed_commit: tuple[int, int] = (0, 0)
    """The latest failed step and its failure count, used to count a failure once although every group reports it."""
    step_before_rollback: int = 0
    """The step that was reached before a quorum that may be behind it. Reset to 0 at the next commit."""

    def __post_init__(self) -> None:
        self.progress.loss_trend = LossTrend.from_reference(self.manifest.loss_reference)
        for replica in range(self.target_group_count):
            self.get_or_add_group(replica)

    # -- Queries -----------------------------------------------------------------------------

    @property
    def size(self) -> int:
        return self.target_group_count or len(self.groups)

    @property
    def coverage(self) -> Coverage:
        return STANDALONE_COVERAGE if self.from_standalone_logs else RUN_COVERAGE

    @property
    def wording(self) -> Wording:
        return STANDALONE_WORDING if self.from_standalone_logs else WORDING_BY_KIND[self.manifest.kind]

    @property
    def may_train_alone(self) -> bool:
        """Whether the run is user code in one group. Such code can train without torchft."""
        return self.manifest.kind.is_user_code and self.target_group_count == 1

    @property
    def active_replicas(self) -> list[int]:
        """The groups in the quorum, or else those that appear to train.

        The members are unknown with a manually started lighthouse, which writes no events.
        """
        if self.quorum.members:
            return list(self.quorum.members)
        active_states = (GroupState.HEALING, GroupState.TRAINING, GroupState.STALLED)
        return [replica for replica, group in self.groups.items() if group.state in active_states]

    @property
    def has_local_steps(self) -> bool:
        """Whether the groups take several steps between two syncs, as with LocalSGD and DiLoCo."""
        return self.manifest.sync_every > 1 or bool(self.progress.local_steps)

    @property
    def step_unit(self) -> str:
        """What ``step`` counts."""
        return "sync" if self.has_local_steps else "step"

    def to_training_step(self, step: int) -> int:
        """Convert a step that may count syncs to completed training steps.

        The first sync precedes the first training step.
        """
        every = self.manifest.sync_every
        return step if every == 1 else max(0, step - 1) * every

    @property
    def phase_tokens(self) -> int:
        """The number of tokens consumed in the current training phase."""
        return self._phase_tokens_after(self.to_training_step(self.step), self.batch_schedule)

    def _phase_tokens_after(self, step: int, schedule: BatchSchedule) -> int:
        phase = self.manifest.phases[-1] if self.manifest.phases else {}
        steps = step - int(phase.get("first", 0))
        size = self.manifest.tokens_per_step
        inherited = int(phase.get("shortfall", 0) * phase.get("seq_len", 0))
        # The schedule of a replay can begin before the run's initial checkpoint.
        shortfall = schedule.shortfall(step) - schedule.shortfall(self.manifest.initial_step)
        return max(0, steps * size - inherited - shortfall * size // schedule.full)

    def batch_fraction(self, samples: Sequence[tuple[float, int]]) -> float:
        """Return the mean fraction of a full batch across ``(time, step)`` samples."""
        return self.batch_schedule.mean_fraction(samples[0][1], samples[-1][1]) if samples else 1.0

    @property
    def tokens(self) -> int:
        """Number of tokens consumed in all training phases."""
        return self.tokens_after(self.to_training_step(self.step))

    def tokens_after(self, training_step: int) -> int:
        earlier_phases = sum(int(phase["tokens"]) for phase in self.manifest.phases[:-1])
        return earlier_phases + self._phase_tokens_after(training_step, self.batch_schedule)

    @property
    def planned_tokens(self) -> int | None:
        """The final value of `tokens` if no group is ever missing."""
        manifest = self.manifest
        if not (manifest.steps and manifest.tokens_per_step):
            return None
        schedule = BatchSchedule(manifest.micro_batches or 1, parse_entries(manifest.batch_schedule))
        if manifest.batch_schedule == ELASTIC:
            schedule = schedule.with_step(manifest.initial_step, elastic_step_size(manifest, manifest.group_size))
        earlier_phases = self.tokens - self.phase_tokens
        return earlier_phases + self._phase_tokens_after(manifest.steps, schedule)

    @property
    def epochs(self) -> dict[str, float]:
        """The estimated passes over each dataset of known size."""
        epochs = {}
        for dataset in self.manifest.datasets:
            if dataset["tokens"]:
                tokens_read = dataset.get("read", 0) + self.phase_tokens * dataset["share"]
                epochs[dataset["name"]] = tokens_read / dataset["tokens"]
        return epochs

    @property
    def progress_label(self) -> str:
        if self.manifest.is_scoring:
            return "step 0 (scoring only)"
        if not self.step and self.manifest.initial_step:
            return f"step {self.manifest.initial_step} of an earlier run"
        if self.progress.local_steps:
            return f"sync {self.step}, local step {max(self.progress.local_steps.values())}"
        end = f" of {self.last_step}" if self.last_step else ""
        return f"{self.step_unit} {self.step}{end}"

    @property
    def finished(self) -> bool:
        if self.cancelled or not self.groups:
            return False
        return all(group.state is GroupState.DONE for group in self.groups.values())

    @property
    def reached_last_step(self) -> bool:
        """Whether a group trained to the end, and none was lost there.

        A group can be lost after the last step, during the final save.
        """
        groups = self.groups.values()
        end = self.last_step or self.step  # A script's last step is not known in advance.
        is_lost_at_end = any(group.state is GroupState.LOST and group.step >= end for group in groups)
        if end and is_lost_at_end:
            return False
        if self.finished:
            return True
        # Stock groups count their steps separately. One that is lost, or whose log was not given, never logs its end.
        may_still_log = any(group.reports_commits and group.state in IN_QUORUM for group in groups)
        if may_still_log and not self.coverage.has_launchers:
            return False
        return any(group.state is GroupState.DONE and not group.latest_attempt.has_left for group in groups)

    @property
    def is_over(self) -> bool:
        """Whether the events show that the run trains no further."""
        unfinished = [group for group in self.groups.values() if group.state is not GroupState.DONE]
        has_given_up = bool(unfinished) and all(group.latest_attempt.fatal_error for group in unfinished)
        return self.cancelled or self.reached_last_step or has_given_up

    @property
    def active_until(self) -> float:
        """When a replica group was last active. Uploads and the lighthouse can log events long after that."""
        times = [max(group.since, group.latest_attempt.last_event) for group in self.groups.values()]
        return max([self.goodput.last_commit or 0.0, self.progress.local_step_at, *times])

    @property
    def fatal_error(self) -> str:
        for group in self.groups.values():
            if group.latest_attempt.fatal_error:
                return group.latest_attempt.fatal_error
        return ""

    def is_surplus(self, group: GroupStatus) -> bool:
        """Return True if the group is beyond the target count. It uses idle nodes, or was scaled away."""
        return 0 < self.target_group_count <= group.replica

    def reported_step(self, group: GroupStatus) -> int:
        """Return the step to show for a group. A group without its own log has the quorum's step."""
        is_inferred = not (self.coverage.has_every_commit or group.reports_commits)
        trains_in_quorum = group.state is GroupState.TRAINING and group.replica in self.quorum.members
        if is_inferred and trains_in_quorum:
            return max(group.step, self.quorum.step)
        return group.step

    @property
    def interval_context(self) -> IntervalContext:
        """The condition of the run since its latest commit."""
        since = self.goodput.last_commit or 0.0
        active = len(self.active_replicas)
        latest_incidents = self.last_incident.values()
        incidents = [incident for incident in latest_incidents if (incident.recovered_at or math.inf) > since]
        attempts = (group.latest_attempt for group in self.groups.values() if not self.is_surplus(group))
        was_busy = any(attempt.activity_since >= since or attempt.ended_cleanly for attempt in attempts)
        return IntervalContext(
            size=max(self.size, active),
            active=active,
            has_quorum=bool(self.quorum.members),
            incidents=incidents,
            was_busy=was_busy,
        )

    def time_split(self, now: float) -> TimeSplit | None:
        """Split the run's wall time into useful and lost time, if known."""
        if self.progress.local_steps:  # The local steps since the last sync are not lost.
            now -= max(0.0, self.progress.local_step_at - (self.goodput.last_commit or 0.0))
        return self.goodput.split(now, self.interval_context)

    def unresolved_incident(self, replica: int | None) -> Incident | None:
        """Return a group's open incident, or the lighthouse's for None."""
        last = self.last_incident.get(replica)
        return last if last is not None and last.recovered_at is None else None

    def unknown_fields(self, incident: Incident) -> set[str]:
        """Return the JSON keys of ``incident`` whose exact values the logs do not show.

        If the result contains ``first_sign``, the failure may have occurred earlier than that value.
        """
        unknown = set()
        if not incident.is_start_known:
            unknown.add("first_sign")
        if not incident.is_recovery_time_exact:
            unknown.add("recovered_at")
        if self.coverage.has_every_commit:
            return unknown

        # A lighthouse log shows when the others started waiting for a group, but not when it failed.
        has_group_logs = incident.evidence or incident.is_steps_lost_known
        if not (self.quorum.has_events and has_group_logs):
            unknown.add("first_sign")
        if incident.detected_at is None:
            unknown.add("detected_at")
        may_have_rejoined = incident.rejoined_at or not self.quorum.has_events
        if incident.recovered_at is None and may_have_rejoined:
            unknown.add("recovered_at")
        if not incident.is_stall_known:
            unknown.add("survivor_stall_s")
        if not incident.is_steps_lost_known:
            unknown.add("steps_lost")
        return unknown

    @property
    def recent_incidents(self) -> list[Incident]:
        """The latest incidents. A long run has too many to update them all."""
        return self.incidents[-RECENT_INCIDENTS:]

    # -- Updates shared by several event handlers --------------------------------------------

    def group(self, replica: int) -> GroupStatus:
        """Return a replica group's status. An unknown group gets a PENDING status that is not stored."""
        if replica in self.groups:
            return self.groups[replica]
        return GroupStatus(replica=replica, name=self.wording.group_name.format(replica=replica))

    def get_or_add_group(self, replica: int) -> GroupStatus:
        if replica not in self.groups:
            self.groups[replica] = self.group(replica)
        return self.groups[replica]

    def record_group_loss(self, group: GroupStatus, t: float) -> Incident:
        """Open or update the group's incident. This does not mark the group LOST."""
        incident = self.unresolved_incident(group.replica)
        if incident is None:
            incident = Incident(replica=group.replica, name=group.name, opened_at=t, nodes=group.nodes)
            if len(group.nodes) == 1:
                incident.host = group.host
            if group.latest_attempt.last_commit:
                incident.last_commit = group.latest_attempt.last_commit
            if not self.quorum.has_events:
                incident.detected_at = self._first_quorum_time_without(group)
            else:
                incident.detected_at = group.latest_attempt.left_quorum_at
            self.record_incident(incident)
        recent = [item for item in group.latest_attempt.evidence if t - item.t < EVIDENCE_WINDOW_SECONDS]
        incident.add_evidence(*recent)
        return incident

    def _first_quorum_time_without(self, group: GroupStatus) -> float | None:
        """Return when another group first reported a newer quorum, or None."""
        quorum_id, t = group.joined_quorum
        later_times = []
        for other in self.groups.values():
            other_quorum_id, joined_at = other.joined_quorum
            if joined_at > t and other_quorum_id != quorum_id:
                later_times.append(joined_at)
        return min(later_times, default=None)

    def record_incident(self, incident: Incident) -> None:
        incident.lost_at_step = self.step
        incident.is_drill = incident.replica in self.pending_drills
        self.pending_drills.discard(incident.replica)
        self.incidents.append(incident)
        self.last_incident[incident.replica] = incident

    def attribute_evidence(self, group: GroupStatus, evidence: Evidence, *, is_outdated: bool) -> None:
        """Add ``evidence`` to the group's latest incident, or keep it for the next one.

        ``is_outdated`` means that the evidence comes from an earlier attempt.
        """
        if evidence.cause is Cause.REQUEUED and evidence.t >= group.latest_attempt.launched_at:
            group.latest_attempt.has_requeue_in_log = True
        if evidence.cause is Cause.REQUEUED and self._is_automatic_requeue(group, evidence):
            return
        last = self.last_incident.get(group.replica)
        if last is not None and evidence.t < (last.started_at or last.recovered_at or math.inf):
            is_cancelled_by_guardian = evidence.cause is Cause.CANCELLED and last.opened_at < group.replaced_at
            if not is_cancelled_by_guardian:
                last.add_evidence(evidence)
        elif not is_outdated:
            group.latest_attempt.evidence = [*group.latest_attempt.evidence, evidence][-MAX_EVIDENCE:]

    def _is_automatic_requeue(self, group: GroupStatus, evidence: Evidence) -> bool:
        """Guess from the timing whether the kit requested this requeue."""
        is_from_next_attempt = group.requeue_requested_at < group.latest_attempt.launched_at <= evidence.t
        return abs(evidence.t - group.requeue_requested_at) < EVIDENCE_WINDOW_SECONDS and not is_from_next_attempt

    def clear_quorum_if_all_lost(self, t: float) -> None:
        """Empty the quorum if none of its members is alive.

        The lighthouse cannot report this, because it forms no new quorum until a group returns.
        """
        if any(self.get_or_add_group(replica).state in IN_QUORUM for replica in self.quorum.members):
            return
        for replica in self.quorum.members:
            if incident := self.unresolved_incident(replica):
                incident.detected_at = incident.detected_at or t
        self.quorum.settle_participation(t, self.size)
        self.quorum.members = {}
        self.quorum.since = t
