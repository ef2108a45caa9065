"""A torchrun that has done its imports, and waits until the ranks start again. Without it, each restart would first
wait for the import of torch in torchrun, and then for the same in the ranks."""

from __future__ import annotations

import contextlib
import json
import os
import subprocess
from collections.abc import Mapping, Sequence
from pathlib import Path

from launcher.common import parent
from launcher.node.launch_spec import LaunchSpec
from launcher.own_command.argv_and_env import HOOKS_VARIABLE, apptainer_env_prefix
from launcher.own_command.command_parser import rank_launcher_index
from launcher.train.hooks.torchrun_agent import STANDBY_VARIABLE


class StandbyTorchrun:
    """One that waits on this node."""

    def __init__(self, start: LaunchSpec, env: Mapping[str, str]) -> None:
        """``env``: that of the ranks that train now."""
        self._argv = start.flags
        self._env = env
        hook_env = json.loads(env[HOOKS_VARIABLE]) | {STANDBY_VARIABLE: "1"}
        log = Path(start.folder, f"spare-{start.node}.log")
        self._process = spawn_command(
            start.flags, {**env, HOOKS_VARIABLE: json.dumps(hook_env)}, log, stdin=subprocess.PIPE
        )

    def activate(self, start: LaunchSpec, env: Mapping[str, str], log: Path) -> subprocess.Popen[bytes] | None:
        """Have it start the ranks now. Returns its process; None: it has ended, or waits with another command."""
        changed = {name: text for name, text in env.items() if self._env.get(name) != text}
        message = {"env": changed, "log": str(log), "flags": [*start.resume_flags]}
        assert self._process.stdin is not None
        with self._process.stdin as pipe, contextlib.suppress(OSError):
            if self._process.poll() is None and self._argv == start.flags:
                pipe.write(json.dumps(message).encode() + b"\n")
                return self._process
        return None


def supports_standby(start: LaunchSpec, env: Mapping[str, str]) -> bool:
    """Whether a command is torchrun itself, outside of images. Anything else may do some work before it starts
    ranks."""
    words = start.flags
    return (
        HOOKS_VARIABLE in env
        and rank_launcher_index(words) == 0
        and os.path.basename(words[0]) != "accelerate"
        and not apptainer_env_prefix(words, env)
    )


def spawn_command(words: Sequence[str], env: Mapping[str, str], log: Path, *, stdin: int) -> subprocess.Popen[bytes]:
    """Start a command that ends with this process, with all that it has started."""
    with log.open("ab") as file:
        return subprocess.Popen(
            parent.die_with_parent_argv(words, parent.KILL_TREE_FLAG), env=env, stdin=stdin, stdout=file, stderr=file
        )
