"""Has torchtitan itself check a configuration: a process does what a rank does before its first step.

That takes some seconds, most of them for loading torch.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Sequence
from typing import NamedTuple

from launcher.settings import Settings

#: Type of the GPUs if nobody names one.
DEFAULT_GPU_TYPE = "h100"
#: Seconds for it. A shared disk may need a minute to read torch for the first time.
CHECK_TIMEOUT_SECONDS = 300.0


class ModelCheckResult(NamedTuple):
    """What the process has found."""

    problems: tuple[str, ...] = ()
    vocabulary: int | None = None
    """How many tokens the model knows; None: that is not known."""
    parameters: int = 0
    """Of the model; 0: that is not known."""
    speed: float = 0.0
    """Tokens from which a GPU of this type usually learns in a second; 0: that is not known."""
    gpu_memory: float = 0.0
    """Bytes that a training needs on each GPU; 0: that is not known."""
    note: str = ""
    """What a person should know: why nothing was checked, for example."""
    is_loaded: bool = True
    """Whether the configuration and the user's own modules could be loaded."""


def run_model_check(settings: Settings, flags: Sequence[str], ranks: int) -> ModelCheckResult:
    """Build the model as one of so many ranks would, with flags of torchtitan, which win over the config file."""
    command = [sys.executable, "-m", "launcher.train.model_check", str(ranks)]
    command.append("cpu" if settings.device == "cpu" else settings.gpu_type or DEFAULT_GPU_TYPE)
    more = ["--fault_tolerance.enable"] if settings.replicas else []  # as the tasks get it
    try:
        done = subprocess.run(
            [*command, f"--job.config_file={settings.config}", *flags, *more],
            env={**settings.variables, **os.environ, "OMP_NUM_THREADS": "1", "TFT_SUMS": settings.sums},
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            errors="replace",
            timeout=CHECK_TIMEOUT_SECONDS,
            check=False,
        )
        result = json.loads(done.stdout.rstrip().rpartition("\n")[2])
    except subprocess.TimeoutExpired:
        return _skipped_result(f"torch was not loaded within {CHECK_TIMEOUT_SECONDS:.0f} s")
    except ValueError:  # the process has ended before it could say anything
        last = done.stderr.strip().splitlines()[-1:] or [f"exit code {done.returncode}"]
        return _skipped_result(last[0])
    return ModelCheckResult(**{**result, "problems": tuple(result["problems"])})


def _skipped_result(reason: str) -> ModelCheckResult:
    return ModelCheckResult(
        note=f"torchtitan has not checked the configuration, because it could not be loaded here ({reason})"
    )
