"""The parameters and results of the GPU check's workloads. The control plane imports this module without torch."""

from __future__ import annotations

from typing import Literal, NamedTuple

#: How the groups sum their gradients: with the built-in trainer's exchange after or during the backward pass, or with
#: one all-reduce per gradient, as torchft's manager does, over the kit's process group or over torchft's.
ExchangeMethod = Literal["after_backward", "during_backward", "allreduce", "torchft_allreduce"]


class StressPlan(NamedTuple):
    """The parameters of one stress test of the gradient exchange."""

    method: ExchangeMethod
    device: str
    exchanges: int
    aborts: int
    phase_seconds: float
    """Time after which the exchanges, and then the aborts, stop even if their count was not reached."""
    timeout_seconds: float
    """Timeout for connecting and for each message."""
    is_small: bool


class StressResult(NamedTuple):
    """The work that a stress test completed."""

    exchanges: int
    seconds: float
    largest_message_bytes: int
    aborts: int
    longest_reconnect_seconds: float


class GradientSample(NamedTuple):
    """A summary of one weight's gradient, which is too large to send between processes."""

    norm: float
    values: list[float]
    """Sums that together contain every element, with signs that depend only on the weight's size."""


class SpeedResult(NamedTuple):
    """The speed, memory use and gradients of one rank."""

    tokens_per_second: float
    mfu: float
    """Model FLOPs utilization, as a fraction of the peak that torchtitan lists for the GPU."""
    peak_bytes: int
    gradients: dict[str, GradientSample]
    """The gradients of the first step, by the name of their weight."""


class GradientResult(NamedTuple):
    """The hash of each repetition of one gradient, and the median time of a repetition."""

    hashes: list[str]
    seconds: float


class LossAndNorm(NamedTuple):
    """The loss and the gradient norm of one step."""

    loss: float
    gradient_norm: float
