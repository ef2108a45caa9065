"""Add ``--training.z_loss`` for my_training.py. Select this module with ``--job.custom_config_module``."""

# mypy: allow-subclassing-any

from dataclasses import dataclass, field

from torchtitan.components.ft.config import JobConfig as FaultTolerantConfig


@dataclass
class Training:
    z_loss: float = 0.0
    """Weight of the loss term that keeps the logits small."""


@dataclass
class JobConfig(FaultTolerantConfig):
    training: Training = field(default_factory=Training)
