"""The labelled lines that describe a run before it starts."""

from __future__ import annotations

import enum
from typing import NamedTuple

from launcher.config.config_type import JobConfig
from launcher.config.settings import Settings

#: A checkpoint contains the weights and Adam's two moments in float32.
CHECKPOINT_BYTES_PER_PARAMETER = 12


class Topic(enum.Enum):
    """The labels of the summary, in the order in which they are printed."""

    BLOCKER = "blocker"
    MODEL = "model"
    START = "start"
    RESOURCES = "resources"
    BATCH = "batch"
    DATA = "data"
    MEMORY = "memory"
    DURATION = "duration"
    CHECKPOINTS = "checkpoints"
    REPRODUCIBILITY = "reproducibility"
    SUGGESTION = "suggestion"


class SummaryLine(NamedTuple):
    """One fact about a run."""

    topic: Topic
    text: str


def describe_model(config: JobConfig, settings: Settings, parameters: int) -> str:
    """Name the model and its config file, with the parameter count if it is known."""
    name = config.model.name if ":" in config.model.name else f"{config.model.name} {config.model.flavor}"
    size = f", {parameters:,} parameters" if parameters else ""
    return f"{name}{size} ({settings.config})"


def describe_resources(settings: Settings, method: str) -> str:
    """Describe the number and size of the replica groups."""
    groups, nodes = settings.replicas, settings.nodes_per_replica
    ranks = settings.local_world_size * nodes
    unit = "GPU" if settings.device == "cuda" else "CPU rank"
    size = f"{ranks} {unit}{'s' * (ranks > 1)}" + (f" on {nodes} nodes" if nodes > 1 else "")
    count = f"{groups} to {settings.up_to}" if settings.up_to else str(groups)
    return f"{count} replica {'group' if count == '1' else 'groups, each'} with {size}; method {method}"


def describe_checkpoints(config: JobConfig, settings: Settings, parameters: int) -> str:
    """Describe how often the run saves, and how much disk space that takes if the model's size is known."""
    if not config.checkpoint.enable:
        return "off, so the weights will be lost when the run ends: add `-- --checkpoint.enable`"
    kept = config.checkpoint.keep_latest_k
    text = f"every {config.checkpoint.interval:,} steps, keeping {f'the latest {kept}' if kept else 'all'}"
    if kept and settings.keep_every:
        text += f" and one every {settings.keep_every:,} steps"
    if not parameters:
        return text

    size = parameters * CHECKPOINT_BYTES_PER_PARAMETER
    # The oldest checkpoint is deleted only after the next one is complete.
    total = f", up to {_format_bytes((kept + 1) * size)} on disk" if kept and not settings.keep_every else ""
    return f"{text}; {_format_bytes(size)} each{total} (calculated)"


def _format_bytes(size: int) -> str:
    return f"{size / 1e9:,.0f} GB" if size >= 1e10 else f"{max(1, size / 1e6):,.0f} MB"
