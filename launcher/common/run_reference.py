"""Name a run in printed commands, so that they select it in any shell in the clone."""

from __future__ import annotations

import os
import shlex
from pathlib import Path
from typing import NamedTuple

from launcher.common.errors import LAUNCHER
from launcher.common.project_paths import default_outputs

#: The directories below an outputs directory that contain runs.
RUN_PARENTS = ("torchft", "classic")


def _is_searched(outputs: Path) -> bool:
    """Return True if both this shell and a new one search this outputs directory."""
    searched = (default_outputs(), os.environ.get("TFT_OUTPUTS") or default_outputs())
    return {*map(os.path.realpath, searched)} == {os.path.realpath(outputs)}


def _with_outputs(command: str, outputs: Path | None) -> str:
    if outputs is None or _is_searched(outputs):
        return command
    return f"{command} --outputs {shlex.quote(str(outputs))}"


def lighthouse_status_command(outputs: Path | None) -> str:
    return _with_outputs(f"{LAUNCHER} lighthouse status", outputs)


class RunReference(NamedTuple):
    """What a printed command needs to know about a run."""

    name: str
    folder: str
    """The absolute path of the run's directory, or "" if it is unknown."""
    is_local: bool = False

    @property
    def outputs(self) -> Path | None:
        """The outputs directory that contains the run, or None for an archived run."""
        parent = Path(self.folder).parent
        return parent.parent if parent.name in RUN_PARENTS else None

    @property
    def is_found_by_name(self) -> bool:
        return not self.folder or (self.outputs is not None and _is_searched(self.outputs))

    @property
    def argument(self) -> str:
        return self.name if self.is_found_by_name else shlex.quote(self.folder)

    def resume_command(self, checkpoint: str = "") -> str:
        """Return the command that continues the run on the same disk, by default from its latest checkpoint."""
        command = f"{LAUNCHER} submit --resume {checkpoint or self.argument}"
        if self.is_local:  # A resume inherits neither of these options.
            command += " --cluster local"
        return _with_outputs(command, self.outputs)

    @property
    def lighthouse_status_command(self) -> str:
        return lighthouse_status_command(self.outputs)
