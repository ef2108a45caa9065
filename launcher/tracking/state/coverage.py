"""What the logs of a run are known to contain. The absence of an event is evidence only if the logs would have it."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True, kw_only=True)
class Coverage:
    has_every_commit: bool
    """Whether each group's commits are logged from its start to its end. A user may omit a log, or pass an excerpt."""
    has_launchers: bool
    """Whether launchers and Slurm report each group's launch, saves and exit."""
    has_manifest: bool
    """Whether the program, its ranks and its method are known. Otherwise, a step may be a whole round of DiLoCo."""


RUN_COVERAGE = Coverage(has_every_commit=True, has_launchers=True, has_manifest=True)
STANDALONE_COVERAGE = Coverage(has_every_commit=False, has_launchers=False, has_manifest=False)
