"""Problems that a process reports itself. They become findings, and no recovery action depends on them."""

from __future__ import annotations

from dataclasses import dataclass, field

from launcher.common.events.event_types import (
    AfterCheckpointEvent,
    CodeChangedEvent,
    ComparisonEvent,
    EditsEvent,
    NetworkEvent,
    OnAlertEvent,
    OtherArgumentsEvent,
    SkippedEvent,
    WandbEvent,
)
from launcher.common.output import format_names

RunReport = AfterCheckpointEvent | CodeChangedEvent | EditsEvent | OnAlertEvent | OtherArgumentsEvent | WandbEvent
#: These are ignored if they come from an earlier attempt.
AttemptReport = ComparisonEvent | NetworkEvent | SkippedEvent


@dataclass(slots=True)
class Reports:
    alert_problem: str = ""
    wandb_problem: str | None = None
    """Why the guardian sends nothing to W&B, and how to fix that."""
    after_checkpoint_problems: list[str] = field(default_factory=list)
    groups_with_other_arguments: set[int] = field(default_factory=set)
    code_changes: set[str] = field(default_factory=set)
    edited_files: list[str] = field(default_factory=list)
    """The user's files that differed from the run's copies when a group last started."""
    skipped_steps: dict[int, str] = field(default_factory=dict)
    """Steps that were skipped because of a non-finite gradient, each with a description of its data."""
    sdc_check_off_reason: str = ""
    """Why the replica groups no longer check for silent data corruption; empty if they do."""
    nccl_problem: str | None = None
    """The NCCL error (possibly empty) that made the groups fall back to TCP, or None if there was no fallback."""
    overlap_problem: str | None = None
    """Why the gradient exchange no longer overlaps with the backward pass, or None if there was no fallback."""

    def record(self, event: RunReport | AttemptReport) -> str | None:
        """Store a report, and return any notice for the user."""
        match event:
            case OnAlertEvent():
                self.alert_problem = event.problem
            case WandbEvent():
                self.wandb_problem = event.problem
            case AfterCheckpointEvent():
                self.after_checkpoint_problems.append(str(event.problem))
                return str(event.problem)
            case OtherArgumentsEvent() if event.replica is not None:
                self.groups_with_other_arguments.add(event.replica)
            case CodeChangedEvent():
                self.code_changes.update(event.changes)
                return f"the run continues with changes to {format_names(event.changes)}"
            case EditsEvent():
                self.edited_files = list(event.files)
            case SkippedEvent() if int(event.step) not in self.skipped_steps:
                self.skipped_steps[int(event.step)] = str(event.data)
                return f"step {int(event.step)} was skipped because its gradient is not finite ({event.data})"
            case ComparisonEvent():
                self.sdc_check_off_reason = event.off
            case NetworkEvent():
                self.nccl_problem = _reason(event.nccl_given_up, event.nccl_problem, self.nccl_problem)
                self.overlap_problem = _reason(event.overlap_given_up, event.overlap_problem, self.overlap_problem)
        return None


def _reason(is_given_up: bool, problem: str, known: str | None) -> str | None:
    """Return why the groups gave up a transport, or None if they use it. Not every rank reports the reason."""
    if not is_given_up:
        return None
    return problem or known or ""
