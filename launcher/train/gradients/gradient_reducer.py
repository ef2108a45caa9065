"""What the training loop requires of the object that combines gradients across replica groups."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Protocol

import torch
from torch import nn

from launcher.train.exchange.group_network import GroupNetwork
from launcher.train.gradients.gradient_sum import ShareCheck


class GradientReducer(Protocol):
    """Combines one rank's gradients across replica groups, as `GradientSum` and `GradientAverager` do.

    Each implementation has its own ``start_step``, which only its own trainer calls.
    """

    share_check: ShareCheck

    def __init__(
        self,
        parameters: Iterable[nn.Parameter],
        micro_batches: int,
        network: GroupNetwork,
        *,
        dtype: torch.dtype,
        groups: int,
    ) -> None: ...
    def warm_up(self, groups: int) -> None: ...
    def start_local_step(self) -> None: ...
    def flush(self) -> None: ...
    def finish(self) -> None: ...
    def assign_gradients(self) -> None: ...
    def digest(self, *, flip_a_bit: bool = False) -> int: ...
    @property
    def buffers(self) -> Sequence[torch.Tensor]: ...
    @property
    def is_infinite(self) -> torch.Tensor: ...
    @property
    def checksum(self) -> torch.Tensor: ...
