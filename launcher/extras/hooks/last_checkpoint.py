"""Make transformers' `get_last_checkpoint`, and with it ``resume_from_checkpoint=True``, skip an interrupted save.

The original returns the directory with the highest number, even if the Trainer cannot load it.
"""

from __future__ import annotations

import functools
import json
import os
import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

from launcher.extras.hooks.script_log import errors_logged, log

CHECKPOINT_NAME = re.compile(r"checkpoint-(\d+)")
#: The file that the Trainer writes last, and without which it cannot resume.
STATE_FILE = "trainer_state.json"


def wrap_get_last_checkpoint(module: Any, is_interrupted: Callable[[str], bool]) -> None:
    """Patch ``transformers.trainer_utils``. ``is_interrupted`` identifies the incomplete saves of this run."""
    original = module.get_last_checkpoint

    @functools.wraps(original)
    def get_last_checkpoint(folder: Any) -> Any:
        latest = original(folder)
        with errors_logged("check the latest checkpoint"):
            if latest is not None and (chosen := _choose(latest, is_interrupted)) != latest:
                log(f"skipping {latest}, because its save was interrupted")
                return chosen
        return latest

    module.get_last_checkpoint = get_last_checkpoint


def _choose(latest: str, is_interrupted: Callable[[str], bool]) -> str | None:
    """Return the complete checkpoint with the highest number, or None if the run's only save was interrupted."""
    folder = os.path.dirname(latest)
    steps = {name: int(match[1]) for name in os.listdir(folder) if (match := CHECKPOINT_NAME.fullmatch(name))}
    paths = [os.path.join(folder, name) for name in sorted(steps, key=steps.__getitem__, reverse=True)]
    for path in paths:
        if not is_interrupted(os.path.realpath(path)) and _has_state(path):
            return path
    # Without a complete checkpoint to compare with, the directories may not be the Trainer's.
    return None if is_interrupted(os.path.realpath(latest)) and not _has_state(latest) else latest


def _has_state(folder: str) -> bool:
    try:
        json.loads(Path(folder, STATE_FILE).read_bytes())
    except (FileNotFoundError, NotADirectoryError, ValueError):
        return False
    return True
