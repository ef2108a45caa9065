"""Make a script save a checkpoint before the job leaves its nodes, with all ranks saving after the same step.

The launcher requests the save by creating a file. Rank 0 then publishes a step in the process group's store, far enough
ahead for every rank to read it in time. If a rank misses it, rank 0 retries with twice the lead. After the agreed step,
the transformers Trainer is made to save. Other scripts must check at every step whether the file named by
`SAVE_NOW_VARIABLE` exists.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from launcher.extras.hooks.hook_config import HookConfig
from launcher.extras.hooks.script_log import errors_logged
from launcher.extras.hooks.step_counter import StepCounter, default_store_and_size

#: The launcher's request, a file in the ranks directory.
REQUEST_FILE = "save"
#: Rank 0's two possible responses, in the same directory.
SAVED_FILE = "save.yes"
NOT_SAVED_FILE = "save.no"
#: Variable that gives the script the path of a file that exists while a save is due.
SAVE_NOW_VARIABLE = "TFT_SAVE_NOW"
#: Interval between checks for a request.
POLL_INTERVAL_SECONDS = 1.0
#: The initial number of steps that the ranks get to learn of a request.
STEPS_AHEAD = 4
#: How long a rank waits to be stopped after saving. Any steps trained in that time would have to be repeated.
POST_SAVE_WAIT_SECONDS = 20.0


class EarlySave:
    """Makes all ranks save after the same step when the launcher requests a checkpoint, and reports the result."""

    def __init__(self, env: HookConfig, steps: StepCounter, finish_save: Callable[[], bool]) -> None:
        """Set up the state for early saves, which stay inactive until `on_torch_import`.

        Args:
            finish_save: Waits for the open save, and returns True if it wrote a checkpoint.
        """
        self._env = env
        self._steps = steps
        self._finish_save = finish_save
        self._is_requested = False
        """Whether a save request is waiting to be scheduled. Only rank 0 sets this."""
        self._save_after: int | None = None
        """The local step after which all ranks save, or None if no save is scheduled."""
        self._round = 0
        self._last_poll_at = 0.0
        # The script checks for this file at every step, so it is node-local even on a node without the directory.
        separator = "/" if os.path.isdir(env["TFT_SOCKETS"]) else "."
        self._flag_file = f"{env['TFT_SOCKETS']}{separator}save-now.{os.getpid()}"
        self.is_due = False
        """Whether the script should save now."""

    def on_torch_import(self, torch: Any) -> None:
        from torch.optim.optimizer import register_optimizer_step_pre_hook

        os.environ[SAVE_NOW_VARIABLE] = self._flag_file
        register_optimizer_step_pre_hook(lambda *details: self.before_step())
        self._steps.after_step.append(self.after_step)

    def on_transformers_import(self, module: Any) -> None:
        """Patch the transformers Trainer to save when a save is due."""
        original = module.CallbackHandler.on_step_end

        @functools.wraps(original)
        def on_step_end(handler: Any, args: Any, state: Any, control: Any) -> Any:
            control = original(handler, args, state, control)
            control.should_save |= self.is_due and args.save_strategy != "no"
            return control

        module.CallbackHandler.on_step_end = on_step_end

    # -- Agreeing on a step ------------------------------------------------------------------------

    @property
    def _is_first_rank(self) -> bool:
        """Whether this is rank 0. Not cached, because the script may set its rank in ``init_process_group``."""
        return self._env["RANK"] == "0"

    def after_step(self) -> None:
        """Schedule a requested save, and signal the script at the agreed step.

        At that step, the other ranks wait for rank 0 to confirm that all ranks agreed.
        """
        step = self._steps.local_step
        if step == 1 and self._is_first_rank:
            threading.Thread(target=self._wait_for_request, daemon=True, name="launcher-saves").start()
        if self._save_after is None and (
            self._is_requested or time.monotonic() - self._last_poll_at > POLL_INTERVAL_SECONDS
        ):
            self._last_poll_at = time.monotonic()
            self._schedule_save(step)
        if step == self._save_after:
            self._save_after = None
            if self._confirm_with_all_ranks():
                self.is_due = True
                with contextlib.suppress(OSError):  # A container may lack the parent directory.
                    os.close(os.open(self._flag_file, os.O_CREAT | os.O_EXCL, 0o600))
                atexit.register(Path(self._flag_file).unlink, missing_ok=True)
            self._round += 1

    def _wait_for_request(self) -> None:
        """Wait for the launcher's request file.

        This runs in a thread so that a hung file system cannot block training.
        """
        while REQUEST_FILE not in os.listdir(self._env["TFT_RANKS"]):
            time.sleep(POLL_INTERVAL_SECONDS)
        self._is_requested = True

    def _schedule_save(self, step: int) -> None:
        """Publish the step of a requested save on rank 0, or acknowledge it on another rank."""
        store, ranks = default_store_and_size()
        if self._is_first_rank and self._is_requested:
            self._is_requested = False
            self._save_after = step + (STEPS_AHEAD << self._round if ranks > 1 else 1)
            if ranks > 1:
                store.set(self._store_key("step"), str(self._save_after))
        elif not self._is_first_rank and ranks > 1 and store.check([self._store_key("step")]):
            planned = int(store.get(self._store_key("step")))
            if planned >= step:
                self._save_after = planned
                store.add(self._store_key("known"), 1)
            else:  # Too late. Rank 0 will detect the missing acknowledgment and retry.
                self._round += 1

    def _confirm_with_all_ranks(self) -> bool:
        """Wait for rank 0 to decide whether all ranks acknowledged the scheduled step."""
        store, ranks = default_store_and_size()
        if ranks == 1:
            return True
        if self._is_first_rank:
            self._is_requested = store.add(self._store_key("known"), 0) < ranks - 1
            store.set(self._store_key("decision"), "later" if self._is_requested else "save")
        return bool(store.get(self._store_key("decision")) == b"save")

    def _store_key(self, name: str) -> str:
        return f"launcher/save/{self._round}/{name}"

    # -- Saving ------------------------------------------------------------------------------------

    def before_step(self) -> None:
        """Finish a due save, and then pause so that the launcher can stop the rank."""
        if not self.is_due:
            return
        self.is_due = False
        Path(self._flag_file).unlink(missing_ok=True)
        has_saved = self._finish_save()
        if self._is_first_rank:
            with errors_logged("report the requested save"):
                open(os.path.join(self._env["TFT_RANKS"], SAVED_FILE if has_saved else NOT_SAVED_FILE), "w").close()
        time.sleep(POST_SAVE_WAIT_SECONDS if has_saved else 0)
