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
    action: str
    response: Response = Response.OPTIONAL
    critical_if: str = ""
    """The condition under which the rule escalates a warning."""


FINDING_KINDS: Mapping[str, FindingKind] = {
    "after_checkpoint_failed": FindingKind(
        "warning",
        "An `--after-checkpoint` command failed",
        "Yes",
        "Read its log, and run it for that checkpoint yourself",
    ),
    "alerts_lost": FindingKind(
        "warning", "The `--on-alert` command fails", "Yes", "Test the command with `launcher doctor`"
    ),
    "arguments_differ": FindingKind(
        "warning",
        "The job script gave the tasks of one array different training arguments",
        "Yes, with the arguments of one task",
        "For a sweep, run `sbatch` once per experiment",
    ),
    "bad_node": FindingKind(
        "warning", "Replica groups were lost repeatedly on one node", "Yes", "Ask an administrator to drain the node"
    ),
    "callback_incomplete": FindingKind(
        "warning",
        "A replica group was lost before its callbacks of the last step completed",
        "It has finished",
        "Evaluate the last checkpoint separately",
    ),
    "checkpoint_failed": FindingKind(
        "critical", "The latest checkpoint was not saved", "Yes", "Check the free space and your quota", Response.USER
    ),
    "checkpoint_incomplete": FindingKind(
        "warning", "The ranks of your script exited during a save", "Yes", "Check that file before you use it"
    ),
    "checkpoint_missing": FindingKind(
        "warning",
        "A `--keep-every` checkpoint was never saved",
        "Yes",
        "Resume from an earlier checkpoint if you need it",
    ),
    "checkpoint_overdue": FindingKind(
        "critical",
        "A checkpoint is two intervals overdue",
        "Yes",
        "Check the saving group's log and mounts",
        Response.USER,
    ),
    "clock_differs": FindingKind(
        "warning",
        "The given logs' clocks differ from the monitor's, so their timestamps were corrected",
        "Yes",
        "Check the machines' time zones",
    ),
    "code_changed": FindingKind(
        "warning",
        "A run with one replica group restarted with other packages or GPUs, or its command with edited files",
        "Yes, with the changes",
        "If they are not intended, undo them and resume from an earlier checkpoint",
    ),
    "copies_late": FindingKind(
        "warning", "Checkpoint uploads are overdue", "Yes", "Check the object storage, and run `launcher upload`"
    ),
    "disk_full": FindingKind(
        "critical",
        "The run's disk or quota is full",
        "Yes, without checkpoints and logs",
        "[Free some space](../guides/checkpoints.md#free-disk-space)",
        Response.USER,
    ),
    "disk_nearly_full": FindingKind(
        "warning",
        "Saves succeed only by deleting an old checkpoint first",
        "Yes",
        "[Free some space](../guides/checkpoints.md#free-disk-space)",
    ),
    "edit_not_applied": FindingKind(
        "warning",
        "You edited a module or a script after the run had copied it, and a replica group has started since",
        "Yes, with the original code",
        "To apply the edit, cancel the run and resume it",
    ),
    "ended_early": FindingKind(
        "critical",
        "All tasks exited before the last step",
        "No",
        "Read `launcher logs`, fix the cause and submit the run again, with `--resume` for the trainer",
        Response.USER,
    ),
    "fixed_batch_slow": FindingKind(
        "warning",
        "Replica groups have been missing for 30 minutes, and the batch divides unevenly among the others",
        "Yes, more slowly",
        "Resume with `--batch-schedule elastic`",
    ),
    "folder_moved": FindingKind(
        "critical",
        "The directory of an active run was moved",
        "Until the next checkpoint or restart",
        "Move it back, or create a symlink at the old path",
        Response.USER,
    ),
    "gpu_throttled": FindingKind(
        "warning", "A GPU is throttled", "Yes, more slowly", "Vacate the node with `launcher move`"
    ),
    "gpu_xid": FindingKind(
        "warning",
        "The GPU driver reported an error",
        "Yes, after a restart if necessary",
        "Report the node and the Xid to an administrator",
        Response.LAUNCHER,
        critical_if="NVIDIA advises resetting the GPU or taking it out of service",
    ),
    "gpus_not_compared": FindingKind(
        "warning", "The check for silent data corruption is off", "Yes", "Remove the cause that the message names"
    ),
    "held_by_slurm": FindingKind(
        "warning", "A task is held in Slurm", "Without that group", "Run `scontrol release`", Response.USER
    ),
    "hung_rank": FindingKind(
        "critical",
        "One rank blocks its replica group",
        "After the group restarts",
        "Check the line of code that the message names",
        Response.LAUNCHER,
    ),
    "idle_gpus": FindingKind(
        "warning",
        "The batch does not divide evenly among the replica groups",
        "Yes, more slowly",
        "Use a batch size that the message suggests",
    ),
    "lighthouse_lost": FindingKind(
        "critical",
        "The lighthouse does not respond",
        "Until a replica group is lost",
        "Restart the lighthouse, unless a replica group takes over",
        Response.USER,
    ),
    "log_silent": FindingKind(
        "warning", "A given log contains no events", "Unknown", "Check that it is a replica group's log"
    ),
    "loss_jump": FindingKind(
        "warning",
        "The loss is far above its best level",
        "Yes",
        "If it does not recover, roll back as the message shows",
        Response.USER_IF_CRITICAL,
        critical_if="[the rise lasts](../guides/monitoring.md#a-rising-loss)",
    ),
    "loss_nan": FindingKind(
        "critical",
        "The loss is not finite",
        "Yes, but uselessly",
        "Cancel, and resume from an earlier checkpoint",
        Response.USER,
    ),
    "losses_unknown": FindingKind(
        "warning", "The given logs contain no quorum membership", "Unknown", "Add `--lighthouse-log`"
    ),
    "many_epochs": FindingKind(
        "warning", "A dataset has been read nine times or more", "Yes", "Resume with another data mix"
    ),
    "monitor_blind": FindingKind(
        "critical",
        "The monitor cannot read a log or query Slurm",
        "Unknown",
        "Run the command on a login node, and check the file permissions",
        Response.USER,
    ),
    "nccl_given_up": FindingKind(
        "warning",
        "The replica groups fell back from NCCL to TCP",
        "Yes, more slowly",
        "Run `launcher doctor --deep --replicas 2`",
        Response.USER_IF_CRITICAL,
        critical_if="the gradient exchange takes more than half of a step",
    ),
    "never_met": FindingKind(
        "warning",
        "The replica groups of a script trained separate models",
        "It has finished",
        "Use torchft's `Manager`",
    ),
    "never_starts": FindingKind(
        "warning",
        "Slurm cannot start a task, for now or permanently",
        "Without that group",
        "Change the limit, account or partition that the message names",
        Response.USER_IF_CRITICAL,
        critical_if="the obstacle is permanent",
    ),
    "no_free_node": FindingKind(
        "warning",
        "No node is available for a replica group",
        "Without that group",
        "Have the node that the message names resumed",
        Response.USER_IF_CRITICAL,
        critical_if="no other node can run the group",
    ),
    "no_steps": FindingKind(
        "warning", "Your command has stopped reporting steps", "Unknown", "Run `launcher stacks`", Response.USER
    ),
    "overlap_given_up": FindingKind(
        "warning",
        "Gradients are exchanged after the backward pass",
        "Yes, more slowly",
        "Set `overlap: off` for the next run",
    ),
    "quorum_stalled": FindingKind(
        "critical",
        "No replica group commits steps",
        "No",
        "Follow the message, or run `launcher stacks`",
        Response.USER,
    ),
    "replica_missing": FindingKind(
        "critical", "A replica group has no task in Slurm", "Without that group", "Run `launcher scale`", Response.USER
    ),
    "replica_stalled": FindingKind(
        "critical",
        "A hung replica group blocks the others",
        "After the group restarts",
        "Without a guardian, run `launcher monitor --act`",
        Response.GUARDIAN,
    ),
    "replica_unproductive": FindingKind(
        "critical",
        "A replica group has had nodes for 20 minutes without committing a step",
        "Without that group, and with a pause for each failed heal",
        "Read its log, and check the network. If heals from one node fail, vacate it with `launcher move`",
        Response.USER,
    ),
    "second_copy": FindingKind(
        "critical",
        "A replica group is in the quorum twice",
        "Yes",
        "Power off the node on which it was lost",
        Response.USER,
    ),
    "slow_rank": FindingKind(
        "warning",
        "One rank repeatedly delays its replica group",
        "Yes, more slowly",
        "Check that GPU and that line of code",
    ),
    "slower": FindingKind(
        "warning",
        "Steps or saves are slower than in the first hour",
        "Yes, more slowly",
        "Check what the message names",
    ),
    "started_over": FindingKind(
        "warning",
        "Your script did not resume from its latest checkpoint",
        "Yes, from another state",
        "Make the script load its checkpoint, or pass `--resume-args`",
    ),
    "starts_fail": FindingKind(
        "warning",
        "A task keeps failing before its launcher starts",
        "Without that group",
        "Read its log, and repair what the job script needs",
        Response.USER_IF_CRITICAL,
        critical_if="it has failed ten times",
    ),
    "step_fails": FindingKind(
        "critical",
        "A replica group fails repeatedly without progress",
        "No",
        "Cancel the run, fix the error in `launcher logs`, and resume",
        Response.USER,
    ),
    "step_skipped": FindingKind(
        "warning",
        "A step was skipped because its gradient is not finite",
        "Yes",
        "Inspect its data with `launcher text`",
    ),
    "steps_unknown": FindingKind(
        "warning", "No step of your command was detected", "Unknown", "Check that the hooks are active in its processes"
    ),
    "straggler": FindingKind(
        "warning",
        "One replica group computes more slowly than the others",
        "Yes, more slowly",
        "Check or vacate its node",
    ),
    "task_completing": FindingKind(
        "warning",
        "The task of a lost group is stuck in COMPLETING",
        "Without that group",
        "Ask an administrator to check the node",
    ),
    "tokens_short": FindingKind(
        "warning",
        "The run is more than 5% short of its planned tokens",
        "Yes",
        "Resume with the steps that the message names",
    ),
    "two_quorums": FindingKind(
        "critical",
        "A replica group trains apart from the current quorum",
        "Yes, but one side's steps are discarded",
        "Check the network to the lighthouse",
        Response.LAUNCHER,
    ),
    "wandb_off": FindingKind(
        "warning",
        "The run uses W&B, but its guardian sends no alerts there",
        "Yes",
        "Run `wandb login`, or follow the message",
    ),
    "weights_differ": FindingKind(
        "critical",
        "The replica groups have different weights",
        "Yes, but with a wrong result",
        "Cancel, and resume from an earlier checkpoint",
        Response.USER,
    ),
}
