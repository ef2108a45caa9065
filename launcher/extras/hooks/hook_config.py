"""The hooks' configuration, which the launcher passes to the user's command as JSON in one environment variable.

The files in `site/` repeat the names that they need, because they cannot import the launcher package.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping
from typing import TypedDict, cast

#: Environment variable that holds the `HookConfig`.
HOOKS_VARIABLE = "TFT_HOOKS"
#: Environment variable that holds the pid of the outermost Python process in the command.
MAIN_PID_VARIABLE = "TFT_PROGRAM"


class HookConfig(TypedDict, total=False):
    """The keys of the configuration. They have the names of environment variables, but the command cannot see them."""

    # Variables of the attempt, which `launcher/common/protocol/rank_settings.py` describes.
    TFT_REPLICA: str
    TFT_ATTEMPT: str
    TFT_EVENTS: str
    TFT_RUN_BEGAN: str
    TFT_USE_HOOKS: str
    TFT_RANKS: str
    TFT_SOCKETS: str

    TFT_LOG: str
    """Log file of the command on this node."""
    TFT_HOST: str
    """Slurm's name for the node on which the launcher started the command."""
    TFT_LAUNCHER_HOSTNAME: str
    """Host name of that node."""
    TFT_JOB: str
    """Slurm job ID, or an empty string outside Slurm."""
    TFT_NODE: int
    """Index of this node in the replica group."""
    TFT_NODES: int
    """Number of nodes on which the launcher starts a copy of the command."""
    TFT_MASTER: str
    """``host:port`` of the rendezvous."""
    TFT_NAMES_REPLICA: str
    """Present if the hooks assign torchft's replica ID."""
    TFT_WAITS: str
    """Present for a standby torchrun."""

    # Values that the hooks add in each process.
    TFT_NODE_NAME: str
    """Name of the node on which this process runs."""
    RANK: str
    WORLD_SIZE: str
    REPLICA_GROUP_ID: str
    NUM_REPLICA_GROUPS: str


def read_hook_config(env: Mapping[str, str] = os.environ, *, defaults: Mapping[str, str] | None = None) -> HookConfig:
    return cast("HookConfig", {**(defaults or {}), **json.loads(env[HOOKS_VARIABLE])})
