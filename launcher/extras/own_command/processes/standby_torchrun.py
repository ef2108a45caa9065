"""Start the next attempt's torchrun in advance, so that its imports are complete before a restart.

Without a standby, every restart would wait for two consecutive imports of torch: in torchrun, then in the ranks.
"""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher.common import parent
from launcher.extras.hooks.hook_config import HOOKS_VARIABLE, read_hook_config
from launcher.extras.hooks.torchrun_agent import STANDBY_VARIABLE
from launcher.extras.own_command.parsing.command_parser import rank_launcher_index
from launcher.extras.own_command.processes.argv_and_env import apptainer_env_prefix
from launcher.node.launch_spec import LaunchSpec


class StandbyTorchrun:
    """A torchrun process that is started early and waits, so that the next attempt need not wait for its imports."""

    def __init__(self, spec: LaunchSpec, env: Mapping[str, str]) -> None:
        """Start the standby process. ``env`` is the environment of the current attempt's command."""
        self._argv = spec.flags
        self._env = env
        hook_env = read_hook_config(env)
        hook_env[STANDBY_VARIABLE] = "1"
        log = Path(spec.folder, f"spare-{spec.node}.log")
        self._process = spawn_command(
            spec.flags, {**env, HOOKS_VARIABLE: json.dumps(hook_env)}, log, stdin=subprocess.PIPE
        )

    def activate(self, spec: LaunchSpec, env: Mapping[str, str], log: Path) -> subprocess.Popen[bytes] | None:
        """Make the standby start its ranks, or return None if it is unusable.

        Its stdin is closed in every case, which makes an unused standby exit.
        """
        changed = {name: value for name, value in env.items() if self._env.get(name) != value}
        message = {"env": changed, "log": str(log), "flags": list(spec.resume_flags)}
        assert self._process.stdin is not None
        with self._process.stdin as pipe, contextlib.suppress(OSError):
            if self._process.poll() is None and self._argv == spec.flags:
                pipe.write(json.dumps(message).encode() + b"\n")
                return self._process
        return None


def supports_standby(spec: LaunchSpec, env: Mapping[str, str]) -> bool:
    """Return True for a plain torchrun with hooks and no container.

    Any other command might do work before it starts the ranks, so it cannot be started early.
    """
    words = spec.flags
    return (
        HOOKS_VARIABLE in env
        and rank_launcher_index(words) == 0
        and os.path.basename(words[0]) != "accelerate"
        and not apptainer_env_prefix(words, env)
    )


def spawn_command(words: Sequence[str], env: Mapping[str, str], log: Path, *, stdin: int) -> subprocess.Popen[bytes]:
    """Start a command whose process tree is killed when this process exits."""
    with log.open("ab") as file:
        return subprocess.Popen(
            parent.die_with_parent_argv(words, parent.KILL_TREE_FLAG), env=env, stdin=stdin, stdout=file, stderr=file
        )
