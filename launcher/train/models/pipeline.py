"""Pipeline parallelism within a replica group, in which each rank holds some of the model's layers.

torchtitan splits the model into stages, and torch passes slices of a micro-batch through them. Each micro-batch
finishes before the next one starts, so its gradient is the same in whichever replica group computes it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import ScheduleGPipe, ScheduleLoopedBFS, ScheduleZBVZeroBubble

#: torch's names for the schedule actions that make up a forward pass.
FORWARD_ACTIONS = ("F", "SEND_F", "WAIT_SEND_F", "RECV_F", "UNSHARD", "RESHARD")
LossFn = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class Pipeline:
    """Runs this rank's pipeline stages."""

    def __init__(
        self, build: Callable[[LossFn], tuple[Any, list[nn.Module], bool, bool]], loss: LossFn, rows: int
    ) -> None:
        """Build the stages and the training schedule.

        Args:
            build: Takes a loss function and splits the model with torchtitan. Returns the schedule, this rank's model
                parts, and whether this rank has the first stage and the last stage.
            loss: Returns the loss summed over all tokens.
            rows: Number of samples that pass through a stage at once.
        """
        self._loss = loss
        self._micro_batch_size = rows
        self._loss_divisor = 1
        """Divisor of the summed loss in the current pass."""
        self._schedule, self.parts, self._is_first, self._is_last = build(self._scaled_loss)
        self._eval_schedules: dict[int, Any] = {}
        """Forward-only schedules, keyed by the number of slices per micro-batch."""

    def _scaled_loss(self, predicted: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return self._loss(predicted, labels) / self._loss_divisor

    def forward_backward(
        self, inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any], tokens: int
    ) -> torch.Tensor:
        """Train with the other stages, and return the summed loss divided by ``tokens``.

        Ranks without the last stage return 0.
        """
        self._loss_divisor = tokens
        return self._run(self._schedule.step, inputs, labels, extra)

    def evaluate(self, inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any]) -> torch.Tensor:
        """Evaluate with the other stages, and return the summed loss.

        Ranks without the last stage return 0.
        """
        self._loss_divisor = 1
        count = len(inputs) // math.gcd(len(inputs), self._micro_batch_size)
        if count not in self._eval_schedules:
            self._eval_schedules[count] = self._build_eval_schedule(count)
        return self._run(self._eval_schedules[count].eval, inputs, labels, extra)

    def _run(
        self, run_schedule: Callable[..., object], inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any]
    ) -> torch.Tensor:
        """Return the summed loss, which is 0 on the ranks without the last stage."""
        losses: list[torch.Tensor] = []
        args = [inputs] if self._is_first else []
        target = labels if self._is_last else None
        run_schedule(*args, target=target, losses=losses, return_outputs=False, **extra)
        if not losses:
            return torch.zeros((), device=inputs.device)
        return torch.stack([loss.detach() for loss in losses]).sum()

    def _build_eval_schedule(self, count: int) -> Any:
        """Build a forward-only schedule with ``count`` slices per micro-batch.

        Works around: torch 2.13 can evaluate with the training schedule, but it then reinitializes all stages on every
        switch between training and evaluation, and it fails if one rank has both the first and the last stage.
        """
        training_stages = getattr(self._schedule, "_stages", None) or [self._schedule._stage]
        stages = [
            PipelineStage(stage.submod, stage.stage_index, stage.num_stages, stage.device, group=stage.group)
            for stage in training_stages
        ]
        if len(stages) == 1:
            return ScheduleGPipe(stages[0], count, self._scaled_loss, scale_grads=False)

        # In a V-shaped schedule, the first rank also has the last stage.
        is_v = training_stages[0].stage_index_to_group_rank[stages[0].num_stages - 1] == 0
        schedule_type = ScheduleZBVZeroBubble if is_v else ScheduleLoopedBFS

        schedule = schedule_type([*stages], count, self._scaled_loss, scale_grads=False)
        schedule.pipeline_order_with_comms = {
            rank: [action for action in actions if action.computation_type in FORWARD_ACTIONS]
            for rank, actions in schedule.pipeline_order_with_comms.items()
        }
        return schedule
