"""Pipeline parallelism inside a replica group: each rank has some layers of the model.

torchtitan divides the model into stages, and torch moves parts of a micro-batch through them. One micro-batch of a step
goes through the pipeline as a whole. So its gradient is the same whichever replica group computes it.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any

import torch
from torch import nn
from torch.distributed.pipelining import PipelineStage
from torch.distributed.pipelining.schedules import ScheduleGPipe, ScheduleLoopedBFS, ScheduleZBVZeroBubble

#: What torch calls the parts of a forward pass.
FORWARD_ACTIONS = ("F", "SEND_F", "RECV_F", "UNSHARD", "RESHARD")
LossFn = Callable[[torch.Tensor, torch.Tensor], torch.Tensor]


class Pipeline:
    """The stages of this rank."""

    def __init__(
        self, build: Callable[[LossFn], tuple[Any, list[nn.Module], bool, bool]], loss: LossFn, rows: int
    ) -> None:
        """
        Args:
            build: torchtitan's, which divides the model.
            loss: summed over all tokens.
            rows: samples that go through the stages at once.
        """
        self._loss = loss
        self._micro_batch_size = rows
        self._loss_divisor = 1
        """By which the summed loss is divided now."""
        self._schedule, self.parts, self._is_first, self._is_last = build(self._mean_loss)
        self._eval_schedules: dict[int, Any] = {}
        """Schedules that only evaluate, by their number of parts."""

    def _mean_loss(self, predicted: torch.Tensor, labels: torch.Tensor) -> torch.Tensor:
        return self._loss(predicted, labels) / self._loss_divisor

    def forward_backward(
        self, inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any], tokens: int
    ) -> torch.Tensor:
        """Forward and backward pass of a micro-batch, whose summed loss is divided by ``tokens``. Returns the loss; 0
        if another rank has it."""
        self._loss_divisor = tokens
        return self._run(self._schedule.step, inputs, labels, extra)

    def evaluate(self, inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any]) -> torch.Tensor:
        """The summed loss of a micro-batch; 0 if another rank has it."""
        self._loss_divisor = 1
        count = len(inputs) // math.gcd(len(inputs), self._micro_batch_size)
        if count not in self._eval_schedules:
            self._eval_schedules[count] = self._build_eval_schedule(count)
        return self._run(self._eval_schedules[count].eval, inputs, labels, extra)

    def _run(
        self, go_through: Callable[..., object], inputs: torch.Tensor, labels: torch.Tensor, extra: Mapping[str, Any]
    ) -> torch.Tensor:
        losses: list[torch.Tensor] = []
        given = [inputs] if self._is_first else []
        target = labels if self._is_last else None
        go_through(*given, target=target, losses=losses, return_outputs=False, **extra)
        if not losses:
            return torch.zeros((), device=inputs.device)
        return torch.stack([loss.detach() for loss in losses]).sum()

    def _build_eval_schedule(self, count: int) -> Any:
        """A schedule without backward passes, for ``count`` parts.

        Works around: torch 2.13 can evaluate with the schedule that trains. But then it prepares all stages again after
        each change from one to the other, and it fails if the first and the last stage are on the same rank.
        """
        known = getattr(self._schedule, "_stages", None) or [self._schedule._stage]
        stages = [
            PipelineStage(stage.submod, stage.stage_index, stage.num_stages, stage.device, group=stage.group)
            for stage in known
        ]
        if len(stages) == 1:
            return ScheduleGPipe(stages[0], count, self._mean_loss, scale_grads=False)

        # In a V, the first rank has the last stage, too.
        is_v = known[0].stage_index_to_group_rank[stages[0].num_stages - 1] == 0
        kind = ScheduleZBVZeroBubble if is_v else ScheduleLoopedBFS

        schedule = kind(stages, count, self._mean_loss, scale_grads=False)
        schedule.pipeline_order_with_comms = {
            rank: [action for action in actions if action.computation_type in FORWARD_ACTIONS]
            for rank, actions in schedule.pipeline_order_with_comms.items()
        }
        return schedule
