"""Declare each kind of finding. The table determines the verdict and generates ``docs/reference/findings.md``."""

from __future__ import annotations

import enum
from collections.abc import Mapping
from typing import Literal, NamedTuple


class Response(enum.Enum):
    """Who resolves a finding."""

    USER = "A user must act"
    USER_IF_CRITICAL = "A user must act if it is critical"
    GUARDIAN = "The guardian recovers, if one is running"
    LAUNCHER = "The kit recovers"
    OPTIONAL = "Optional"


class FindingKind(NamedTuple):
    """The severity and the reference entry of one kind of finding."""

    severity: Literal["critical", "warning"]
    meaning: str
    training: str
    """Whether training continues."""
    response: Response = Response.OPTIONAL
    critical_if: str = ""
    """The condition under which the rule escalates a warning."""
    advice: str = ""
    """A remedy that the finding's message does not give."""


FINDING_KINDS: Mapping[str, FindingKind] = {
    "after_checkpoint_failed": FindingKind(
        "warning",
        "An `--after-checkpoint` command failed",
        "Yes",
        advice="Read its log, and run it for that checkpoint yourself",
    ),
    "alerts_lost": FindingKind("warning", "The `--on-alert` command fails", "Yes"),
    "arguments_differ": FindingKind(
        "warning",
        "The job script gave the tasks of one array different training arguments",
        "Yes, with the arguments of one task",
    ),
    "bad_node": FindingKind("warning", "Replica groups were lost repeatedly on one node", "Yes"),
    "callback_incomplete": FindingKind(
        "warning", "A replica group was lost before its callbacks of the last step completed", "It has finished"
    ),
    "checkpoint_failed": FindingKind("critical", "The latest checkpoint was not saved", "Yes", Response.USER),
    "checkpoint_incomplete": FindingKind(
        "warning", "The ranks of your script exited during a save", "Yes", advice="Check that file before you use it"
    ),
    "checkpoint_missing": FindingKind("warning", "A `--keep-every` checkpoint was never saved", "Yes"),
    "checkpoint_overdue": FindingKind("critical", "A checkpoint is two intervals overdue", "Yes", Response.USER),
    "clock_differs": FindingKind(
        "warning",
        "The given logs' clocks differ from the monitor's, so their timestamps were corrected",
        "Yes",
        advice="Check the machines' time zones",
    ),
    "code_changed": FindingKind(
        "warning",
        "A run with one replica group restarted with other packages or GPUs, or its command with edited files",
        "Yes, with the changes",
    ),
    "copies_late": FindingKind(
        "warning", "Checkpoint uploads are overdue", "Yes", advice="Check the object storage, and run `launcher upload`"
    ),
    "disk_full": FindingKind(
        "critical",
        "The run's disk or quota is full",
        "Yes, without checkpoints and logs",
        Response.USER,
        advice="[Free some space](../guides/checkpoints.md#free-disk-space)",
    ),
    "disk_nearly_full": FindingKind(
        "warning",
        "Saves succeed only by deleting an old checkpoint first",
        "Yes",
        advice="[Free some space](../guides/checkpoints.md#free-disk-space)",
    ),
    "edit_not_applied": FindingKind(
        "warning",
        "You edited a module or a script after the run had copied it, and a replica group has started since",
        "Yes, with the original code",
    ),
    "ended_early": FindingKind("critical", "All tasks exited before the last step", "No", Response.USER),
    "fixed_batch_slow": FindingKind(
        "warning",
        "Replica groups have been missing for 30 minutes, and the batch divides unevenly among the others",
        "Yes, more slowly",
    ),
    "folder_moved": FindingKind(
        "critical", "The directory of an active run was moved", "Until the next checkpoint or restart", Response.USER
    ),
    "gpu_throttled": FindingKind("warning", "A GPU is throttled", "Yes, more slowly"),
    "gpu_xid": FindingKind(
        "warning",
        "The GPU driver reported an error",
        "Yes, after a restart if necessary",
        Response.LAUNCHER,
        critical_if="NVIDIA advises resetting the GPU or taking it out of service",
    ),
    "gpus_not_compared": FindingKind("warning", "The check for silent data corruption is off", "Yes"),
    "held_by_slurm": FindingKind("warning", "A task is held in Slurm", "Without that group", Response.USER),
    "hung_rank": FindingKind(
        "critical", "One rank blocks its replica group", "After the group restarts", Response.LAUNCHER
    ),
    "idle_gpus": FindingKind(
        "warning", "The batch does not divide evenly among the replica groups", "Yes, more slowly"
    ),
    "lighthouse_lost": FindingKind(
        "critical", "The lighthouse does not respond", "Until a replica group is lost", Response.USER
    ),
    "log_silent": FindingKind("warning", "A given log contains no events", "Unknown"),
    "log_unreadable": FindingKind("warning", "A task's text log cannot be read", "Yes"),
    "loss_jump": FindingKind(
        "warning",
        "The loss is far above its best level",
        "Yes",
        Response.USER_IF_CRITICAL,
        critical_if="[the rise lasts](../guides/monitoring.md#a-rising-loss)",
    ),
    "loss_nan": FindingKind("critical", "The loss is not finite", "Yes, but uselessly", Response.USER),
    "losses_unknown": FindingKind("warning", "The given logs contain no quorum membership", "Unknown"),
    "many_epochs": FindingKind("warning", "A dataset has been read nine times or more", "Yes"),
    "monitor_blind": FindingKind("critical", "The monitor cannot read a log or query Slurm", "Unknown", Response.USER),
    "nccl_given_up": FindingKind(
        "warning",
        "The replica groups fell back from NCCL to TCP",
        "Yes, more slowly",
        Response.USER_IF_CRITICAL,
        critical_if="the gradient exchange takes more than half of a step",
        advice="Run `launcher doctor --deep --replicas 2`",
    ),
    "never_met": FindingKind("warning", "The replica groups of a script trained separate models", "It has finished"),
    "never_starts": FindingKind(
        "warning",
        "Slurm cannot start a task, for now or permanently",
        "Without that group",
        Response.USER_IF_CRITICAL,
        critical_if="the obstacle is permanent",
    ),
    "no_free_node": FindingKind(
        "warning",
        "No node is available for a replica group",
        "Without that group",
        Response.USER_IF_CRITICAL,
        critical_if="no other node can run the group",
    ),
    "no_steps": FindingKind("warning", "Your command has stopped reporting steps", "Unknown", Response.USER),
    "overlap_given_up": FindingKind("warning", "Gradients are exchanged after the backward pass", "Yes, more slowly"),
    "quorum_stalled": FindingKind("critical", "No replica group commits steps", "No", Response.USER),
    "replica_missing": FindingKind(
        "critical", "A replica group has no task in Slurm", "Without that group", Response.USER
    ),
    "replica_stalled": FindingKind(
        "critical", "A hung replica group blocks the others", "After the group restarts", Response.GUARDIAN
    ),
    "replica_unproductive": FindingKind(
        "critical",
        "A replica group has had nodes for 20 minutes without committing a step",
        "Without that group, and with a pause for each failed heal",
        Response.USER,
    ),
    "second_copy": FindingKind("critical", "A replica group is in the quorum twice", "Yes", Response.USER),
    "slow_rank": FindingKind("warning", "One rank repeatedly delays its replica group", "Yes, more slowly"),
    "slower": FindingKind("warning", "Steps or saves are slower than in the first hour", "Yes, more slowly"),
    "speedup_off": FindingKind(
        "warning", "A replica group trains uncompiled, or without keeping weights gathered", "Yes, more slowly"
    ),
    "started_over": FindingKind(
        "warning",
        "Your script did not resume from its latest checkpoint",
        "Yes, from another state",
        advice="Make the script load its checkpoint, or pass `--resume-args`",
    ),
    "starts_fail": FindingKind(
        "warning",
        "A task keeps failing before its launcher starts",
        "Without that group",
        Response.USER_IF_CRITICAL,
        critical_if="it has failed ten times",
    ),
    "step_fails": FindingKind("critical", "A replica group fails repeatedly without progress", "No", Response.USER),
    "step_skipped": FindingKind("warning", "A step was skipped because its gradient is not finite", "Yes"),
    "steps_unknown": FindingKind("warning", "No step of your command was detected", "Unknown"),
    "straggler": FindingKind("warning", "One replica group computes more slowly than the others", "Yes, more slowly"),
    "task_completing": FindingKind("warning", "The task of a lost group is stuck in COMPLETING", "Without that group"),
    "tokens_short": FindingKind("warning", "The run is more than 5% short of its planned tokens", "Yes"),
    "two_quorums": FindingKind(
        "critical",
        "A replica group trains apart from the current quorum",
        "Yes, but one side's steps are discarded",
        Response.LAUNCHER,
    ),
    "wandb_off": FindingKind(
        "warning",
        "The run uses W&B, but its guardian sends no alerts there",
        "Yes",
        advice="If it has no key, run `wandb login`",
    ),
    "weights_differ": FindingKind(
        "critical", "The replica groups have different weights", "Yes, but with a wrong result", Response.USER
    ),
}
