"""Incidents: the loss of a replica group or the lighthouse, with its cause, recovery timeline and cost.

Slurm, the group's launcher and the group's logs can each point to a cause. Each observation is an `Evidence`, and the
one with the highest weight determines the cause.
"""

from __future__ import annotations

import enum
import math
import statistics
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from launcher.common.events.event_types import (
    ActionEvent,
    CommitEvent,
    DroppedOutEvent,
    Event,
    ExceptionEvent,
    ExitEvent,
    HangEvent,
    KillRequestEvent,
    MetricsEvent,
    NodeEvent,
    OutOfMemoryEvent,
    RankFailedEvent,
    SlurmCancelledEvent,
    SuspendedEvent,
    WeightsEvent,
    XidEvent,
)
from launcher.common.hardware.xids import XidAdvice, xid_advice
from launcher.common.protocol.exit_causes import Cause, ExitInfo, is_oom_message, strip_cause_prefix
from launcher.tracking.state.culprits import Culprit

#: Limit on evidence per incident or attempt. An incident keeps the evidence with the highest weights.
MAX_EVIDENCE = 40


class CommitInterval(NamedTuple):
    """The Unix times of two consecutive commits of a replica group, and the number of failed commits in between.

    With a semi-synchronous method, ``start`` is the time of the last local step before the second commit.
    """

    start: float
    end: float
    failed_commits: int | None
    """Number of failed commits in the interval, or None if the group does not report its commits."""


class EvidenceWeight(enum.IntEnum):
    """How conclusively a piece of evidence identifies the cause of an incident. Higher values take precedence."""

    COINCIDENCE = 0
    """Another failure happened at the same time."""
    GUESS = 1
    """An observation with several possible causes."""
    CONSEQUENCE = 2
    """A symptom that another failure may have caused."""
    ERROR = 3
    """An error message in a log."""
    KILLED = 4
    """A process was killed by a signal."""
    LAUNCHER = 5
    """The group's launcher reported the exit, or the lighthouse was restarted."""
    OBSERVED = 6
    """The failure was observed directly, such as a hang or a GPU error."""
    RANK_IDENTIFIED = 7
    """The ranks were inspected, and the faulty one was identified."""
    MEMORY = 8
    """An out-of-memory error, which tends to cause other errors."""
    DELIBERATE = 9
    """The group was stopped deliberately."""
    SLURM = 10
    """Slurm cancelled or suspended the task, or reported its node as not responding."""


#: Causes that are reported together with the text of their evidence.
CAUSES_WITH_DETAIL = {
    Cause.UNFIT_NODE,
    Cause.ENVIRONMENT,
    Cause.CRASH,
    Cause.OUT_OF_MEMORY,
    Cause.UNKNOWN,
    Cause.HANG,
    Cause.NOT_FINITE,
    Cause.DIVERGES,
    Cause.MISMATCH,
    Cause.UNSAFE_RESUME,
}
#: Causes that produce no event when they occur. Such an incident starts no later than the group's last commit.
SILENT_CAUSES = {Cause.HANG, Cause.NODE_UNREACHABLE}


@dataclass(frozen=True, slots=True)
class Evidence:
    """A timestamped observation, such as an exit code or a Slurm message, that suggests the cause of a failure."""

    t: float
    weight: EvidenceWeight
    """The evidence with the highest weight determines the cause. The earliest one wins a tie."""
    cause: Cause
    text: str
    culprit: Culprit | None = None
    log_path: str = ""
    """The file with the failed rank's output, if it is known."""
    is_suspension: bool = False

    @property
    def is_lasting(self) -> bool:
        """Whether the evidence still explains a loss after the group has committed further steps."""
        return self.weight >= EvidenceWeight.DELIBERATE and not self.is_suspension


class Rollback(NamedTuple):
    """A return of the whole run to an earlier step, after all replica groups with the latest weights were lost."""

    step: int
    repeated_steps: int
    unit: str = "step"
    source: str = "the checkpoint"
    holders: frozenset[tuple[int, int]] = frozenset()
    """The number and attempt of each absent group that may still have the lost weights."""
    is_undone: bool = False

    def __str__(self) -> str:
        if self.is_undone:
            return f"{self.unit} {self.step}, until a checkpoint or a heal restored the latest weights"
        steps_are = f"{self.unit} is" if self.repeated_steps == 1 else f"{self.unit}s are"
        target = f"{self.source} of {self.unit} {self.step}" if self.step else "the start"
        return f"{target}: {self.repeated_steps} {steps_are} repeated"


@dataclass(slots=True)
class Charge:
    """An incident's share of the run's wall time, from which the goodput ledger calculates its cost."""

    lost_seconds: float = 0.0
    """The time of pauses and repeated steps."""
    step_seconds: float = 0.0
    """The time of the new steps that the run trained during the incident."""
    steps_by_size: dict[int, float] = field(default_factory=dict)
    """The number of those steps, by the size of the run."""

    def add(self, lost_seconds: float, step_seconds: float, steps: float, size: int) -> None:
        self.lost_seconds += lost_seconds
        self.step_seconds += step_seconds
        self.steps_by_size[size] = self.steps_by_size.get(size, 0.0) + steps


@dataclass(slots=True, kw_only=True)
class Incident:
    """The cause, recovery timeline and cost of one loss of a replica group or the lighthouse, in Unix seconds."""

    # Subject and cause:
    replica: int | None
    """The replica group's number, or None for the lighthouse."""
    name: str = ""
    nodes: tuple[str, ...] = ()
    host: str = ""
    """The faulty node, or the group's only node. Empty while it is unknown."""
    evidence: list[Evidence] = field(default_factory=list)
    """Sorted by weight, highest first."""
    is_drill: bool = False

    # Failure timeline:
    last_commit: float = math.inf
    """Time of the group's last commit before the failure."""
    opened_at: float
    """Time of the event that opened the incident."""
    noticed_at: float = math.inf
    """When the other groups first failed to commit because of this group, or started waiting for it."""
    detected_at: float | None = None
    """Time of the first quorum without the failed attempt. For the lighthouse, the time of its restart."""
    ended_at: float | None = None
    """When the group's launcher reported the exit."""
    lost_at_step: int = 0
    is_start_known: bool = True
    """False for a lighthouse that was lost together with its supervisor, so that nothing recorded when."""

    # Recovery timeline:
    requeued_at: float | None = None
    started_at: float | None = None
    startup_phases: dict[str, float] = field(default_factory=dict)
    """Seconds that the new attempt spent in each startup phase."""
    rejoined_at: float | None = None
    """Time of the first quorum that includes the group again."""
    healed_from: int | None = None
    recovered_at: float | None = None
    """Time of the group's first commit after rejoining. For the lighthouse, the first commit of any group."""
    recovered_at_step: int | None = None
    is_recovery_time_exact: bool = True
    """If False, ``recovered_at`` is only an upper bound."""
    is_removed: bool = False
    """Whether the incident was closed by scaling the run down instead of by a recovery."""
    comparisons_at_recovery: int = 0
    """The value of `WeightLedger.compared` when the group recovered."""

    # Cost:
    steps_lost: int = 0
    """Steps that the other groups failed to commit, plus the steps since the checkpoint if all groups were lost."""
    rollback: Rollback | None = None
    survivor_stall_s: float = 0.0
    """Longest time between two commits of another group around the loss."""
    normal_step_s: float = 0.0
    """The part of ``survivor_stall_s`` that a step would have taken anyway."""
    is_stall_known: bool = False
    """Whether the commits of another group before and after the loss are known."""
    is_steps_lost_known: bool = False
    """Whether another group has reported how many of its steps failed."""
    others_waited_s: float = 0.0
    rejoin_delay_s: float = 0.0
    """Extra time, compared with the median, that another group's step took when this group rejoined and healed."""
    charge: Charge = field(default_factory=Charge)

    @property
    def cause(self) -> Cause:
        return self.evidence[0].cause if self.evidence else Cause.UNKNOWN

    @property
    def is_stall(self) -> bool:
        """Whether the group hung, but has resumed or may still resume with the same processes."""
        return self.cause is Cause.HANG and self.started_at is None and self.ended_at is None

    @property
    def why(self) -> str:
        if self.evidence and self.cause in CAUSES_WITH_DETAIL:
            return f"{self.cause.value}: {self.evidence[0].text}"
        return self.cause.value

    @property
    def culprit(self) -> Culprit | None:
        return next((item.culprit for item in self.evidence if item.culprit), None)

    @property
    def log_path(self) -> str:
        return next((item.log_path for item in self.evidence if item.log_path), "")

    @property
    def is_silent(self) -> bool:
        """Whether the failure produced no event when it occurred."""
        return self.cause in SILENT_CAUSES or any(item.is_suspension for item in self.evidence)

    @property
    def first_symptom_at(self) -> float:
        """The estimated Unix time at which the failure began."""
        times = [item.t for item in self.evidence] or [self.noticed_at]
        if self.is_silent:
            times.append(self.last_commit)
        return min(self.opened_at, *times)

    @property
    def others_paused_s(self) -> float:
        """The other groups' pause beyond a normal step, including the heal."""
        return max(0.0, self.survivor_stall_s - self.normal_step_s) + self.heal_wait_s

    @property
    def heal_wait_s(self) -> float:
        """The other groups' reported or estimated wait for the heal."""
        return self.others_waited_s or self.rejoin_delay_s

    @property
    def is_planned(self) -> bool:
        return self.cause in (Cause.MOVED, Cause.TIME_LIMIT)

    @property
    def where(self) -> str:
        return self.host or ", ".join(self.nodes)

    @property
    def kind(self) -> str:
        """The incident type for JSON output and alerts."""
        return "lighthouse_lost" if self.replica is None else "replica_lost"

    @property
    def who(self) -> str:
        if self.name:
            return self.name
        return "the lighthouse" if self.replica is None else f"replica {self.replica}"

    @property
    def name_with_nodes(self) -> str:
        return f"{self.who} on {self.where}" if self.where else self.who

    def add_evidence(self, *items: Evidence) -> None:
        unique = dict.fromkeys([*self.evidence, *items])
        self.evidence = sorted(unique, key=lambda item: (-item.weight, item.t))[:MAX_EVIDENCE]

    def update_survivor_cost(self, replica: int, pauses: Sequence[CommitInterval]) -> None:
        """Update the incident's cost from the commit intervals of ``replica``."""
        if replica == self.replica or not pauses:
            return
        if (self.recovered_at or math.inf) < pauses[0].start:
            return  # Already recovered. This shortcut matters because a long run has millions of commits.

        first_symptom_at = self.first_symptom_at
        earlier_steps = [pause.end - pause.start for pause in pauses if pause.end < first_symptom_at]
        if earlier_steps and not self.is_stall_known:
            self.normal_step_s = statistics.median_low(earlier_steps)
        for pause in pauses:
            spans_rejoin = pause.start <= (self.rejoined_at or math.inf) < pause.end
            if self._overlaps(pause, first_symptom_at):
                spans_detection = pause.start <= (self.detected_at or math.inf) <= pause.end
                self.is_stall_known |= spans_detection
                self.is_steps_lost_known |= spans_detection and pause.failed_commits is not None
                self.survivor_stall_s = max(self.survivor_stall_s, pause.end - pause.start)
                self.steps_lost = max(self.steps_lost, pause.failed_commits or 0)
            elif self.replica is not None and spans_rejoin:
                median_step = statistics.median_low(interval.end - interval.start for interval in pauses)
                self.rejoin_delay_s = max(self.rejoin_delay_s, pause.end - pause.start - median_step)

    def _overlaps(self, pause: CommitInterval, first_symptom_at: float) -> bool:
        """Return True if ``pause`` overlaps the period in which the loss blocked training."""
        if self.replica is None:
            return first_symptom_at <= pause.end and pause.start < (self.recovered_at or pause.end)
        return pause.start <= (self.detected_at or first_symptom_at) and first_symptom_at <= pause.end


#: Causes by the text after "DUE TO" in Slurm's cancellation message. That text is absent if a user cancelled the job.
SLURM_CANCEL_CAUSES = {
    "NODE FAILURE": Cause.NODE_DOWN,
    "PREEMPTION": Cause.PREEMPTED,
    "TIME LIMIT": Cause.TIME_LIMIT,
    "JOB REQUEUE": Cause.REQUEUED,
    None: Cause.CANCELLED,
}
#: Weights of GPU errors by NVIDIA's advice. If the program caused the error, the rank's exception is more informative.
XID_WEIGHTS = {
    XidAdvice.CHECK_PROGRAM: EvidenceWeight.CONSEQUENCE,
    XidAdvice.RESTART: EvidenceWeight.OBSERVED,
    XidAdvice.LEAVE: EvidenceWeight.OBSERVED,
    XidAdvice.RESET: EvidenceWeight.OBSERVED,
}
#: Weights of a launcher's ``exit`` event by its cause. Other causes have the weight ``LAUNCHER``.
EXIT_CAUSE_WEIGHTS = {
    Cause.UNKNOWN: EvidenceWeight.CONSEQUENCE,  # Stopped by a signal; another source may have the reason.
    Cause.HANG: EvidenceWeight.OBSERVED,
    Cause.OUT_OF_MEMORY: EvidenceWeight.MEMORY,
    Cause.UNFIT_NODE: EvidenceWeight.DELIBERATE,
    Cause.ENVIRONMENT: EvidenceWeight.DELIBERATE,
    Cause.PREEMPTED: EvidenceWeight.DELIBERATE,
    Cause.MOVED: EvidenceWeight.DELIBERATE,
    Cause.TIME_LIMIT: EvidenceWeight.DELIBERATE,
}
#: Most events are of these kinds, which are never evidence. Skipping the class patterns speeds up a replay.
_FREQUENT_EVENTS = {CommitEvent, MetricsEvent, WeightsEvent}


def evidence_from_event(event: Event) -> Evidence | None:
    """Return an event's evidence about a group's failure, if any."""
    if type(event) in _FREQUENT_EVENTS:
        return None
    match event:
        case SlurmCancelledEvent():
            due = event.due
            detail = "scancel" if due is None else f"Slurm: due to {due.lower()}"
            return Evidence(event.t, EvidenceWeight.SLURM, SLURM_CANCEL_CAUSES.get(due, Cause.UNKNOWN), detail)

        case NodeEvent() if event.silent:
            # The node was cut off, so Slurm's cancellation message can reach its log only later.
            detail = f"Slurm: node {event.host} does not respond"
            return Evidence(event.t, EvidenceWeight.SLURM, Cause.NODE_UNREACHABLE, detail)

        case SuspendedEvent():
            detail = "Slurm has suspended its task"
            return Evidence(event.t, EvidenceWeight.SLURM, Cause.PREEMPTED, detail, is_suspension=True)

        case KillRequestEvent(text=text):
            return Evidence(event.t, EvidenceWeight.DELIBERATE, Cause.KILL_REQUEST, text)

        case OutOfMemoryEvent(text=text):
            return Evidence(event.t, EvidenceWeight.MEMORY, Cause.OUT_OF_MEMORY, text)

        case XidEvent() if xid_advice(event.xid) in XID_WEIGHTS:
            weight = XID_WEIGHTS[xid_advice(event.xid)]
            return Evidence(event.t, weight, Cause.CRASH, f"Xid {event.xid} on GPU {event.gpu}")

        case DroppedOutEvent():
            detail = f"kept the other groups waiting for {event.seconds:.0f} s and dropped out"
            return Evidence(event.t, EvidenceWeight.OBSERVED, Cause.HANG, detail)

        case HangEvent(text=text):
            return Evidence(event.t, EvidenceWeight.RANK_IDENTIFIED, Cause.HANG, text, Culprit.from_event(event))

        case ExitEvent() if event.code != 0:
            cause = ExitInfo.from_event(event.fields).cause
            weight = EXIT_CAUSE_WEIGHTS.get(cause, EvidenceWeight.LAUNCHER)
            reason = strip_cause_prefix(cause, str(event.reason))
            return Evidence(event.t, weight, cause, reason, log_path=event.output or "")

        case RankFailedEvent():
            code = event.exit_code
            weight = EvidenceWeight.KILLED if code < 0 else EvidenceWeight.CONSEQUENCE
            return Evidence(event.t, weight, Cause.CRASH, f"a rank exited with code {code}")

        case ExceptionEvent(text=text):  # For programs that write no events, the text log is the only source.
            if is_oom_message(text):
                return Evidence(event.t, EvidenceWeight.MEMORY, Cause.OUT_OF_MEMORY, text)
            return Evidence(event.t, EvidenceWeight.ERROR, Cause.CRASH, text)

        case ActionEvent() if event.action == "requeue":
            why = str(event.why)
            if event.cause == Cause.HANG.name:
                return Evidence(event.t, EvidenceWeight.OBSERVED, Cause.HANG, strip_cause_prefix(Cause.HANG, why))
            return Evidence(
                event.t,
                EvidenceWeight.GUESS,
                Cause.CRASH,
                f"the group's launcher exited without reporting a reason; check its `.err` log: {why}",
            )
    return None
