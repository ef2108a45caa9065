"""Inspect torchtitan's own fault-tolerant trainer when a user's command or script runs it.

This module runs in the user's environment. It imports neither torch nor torchtitan, and only reads the trainer.
"""

from __future__ import annotations

import sys
import threading
from dataclasses import dataclass
from typing import Any

from launcher.common.logs import ignore_errors

#: Files that contain the training loop, in torchtitan 0.2.2, 0.4 and 0.5.
TRAINER_FILES = ("torchtitan/experiments/ft/train.py", "torchtitan/experiments/torchft/trainer.py")


@dataclass(frozen=True)
class RunningTrainer:
    """A snapshot of the step count, fault tolerance settings and model of torchtitan's own trainer (0.2.2 to 0.5)."""

    completed_steps: int
    fault_tolerance: Any
    """The ``fault_tolerance`` section of its configuration."""
    model_parts: Any

    @property
    def completed_commits(self) -> int:
        """The number of torchft commits that the completed steps imply."""
        config = self.fault_tolerance
        if not config.semi_sync_method:
            return self.completed_steps
        fragments = config.num_fragments if config.semi_sync_method.lower() == "diloco" else 1
        return int(self.completed_steps // max(1, config.sync_steps // max(1, fragments)))

    @property
    def groups_train_separately(self) -> bool:
        """Whether the groups should exchange gradients, but cannot without FSDP.

        Works around: torchtitan 0.2.2 exchanges gradients in a hook of FSDP, and silently exchanges none without FSDP.
        """
        config = self.fault_tolerance
        if not config.enable or config.group_size < 2 or config.semi_sync_method:
            return False
        return not any(hasattr(module, "set_all_reduce_hook") for part in self.model_parts for module in part.modules())


def find_running_trainer() -> RunningTrainer | None:
    """Search the main thread's stack for torchtitan's trainer."""
    frame = sys._current_frames().get(threading.main_thread().ident or 0)
    while frame and not (frame.f_code.co_name == "train" and frame.f_code.co_filename.endswith(TRAINER_FILES)):
        frame = frame.f_back
    if frame is None:
        return None
    trainer: Any = frame.f_locals.get("self")
    with ignore_errors(AttributeError):
        if engine := getattr(trainer, "engine", None):
            return RunningTrainer(engine.num_completed_steps, trainer.config.fault_tolerance, engine.model_parts)
        # torchtitan 0.2.2 increments its counter before the step.
        return RunningTrainer(trainer.step - 1, trainer.job_config.fault_tolerance, trainer.model_parts)
    return None
