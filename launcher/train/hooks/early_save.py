"""Has a script save before it leaves its node: all ranks after the same step.

The launcher asks for it by a file. The first rank names a step that is far enough ahead for all others to learn of it.
After that step, the Trainer of transformers has to save. Other scripts ask at each step whether the file in `SAVE_NOW_VARIABLE`
is there.
"""

from __future__ import annotations

import atexit
import contextlib
import functools
import os
import threading
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from launcher.train.hooks.step_counter import StepCounter, default_store_and_size

#: File in the folder of the ranks by which the launcher asks, and those by which the first rank answers.
REQUEST_FILE, SAVED_FILE, NOT_SAVED_FILE = "save", "save.yes", "save.no"
#: Variable of a script with the path of a file that is there while it is to save.
SAVE_NOW_VARIABLE = "TFT_SAVE_NOW"
#: Seconds between two looks for news, and steps until all ranks have them. If not all have, there is another try.
POLL_INTERVAL_SECONDS, STEPS_AHEAD = 1.0, 4
#: Seconds that a rank which has saved waits for its end. What it trained meanwhile would be repeated.
POST_SAVE_WAIT_SECONDS = 20.0


class EarlySave:
    """A save that the script would not make at this step."""

    def __init__(self, env: Mapping[str, str], steps: StepCounter, finish_save: Callable[[], bool]) -> None:
        """
        Args:
            finish_save: completes a save that is under way, and says whether there was one.
        """
        self._env = env
        self._steps = steps
        self._finish_save = finish_save
        self._is_requested = False
        """Whether the launcher has asked for it. Only the first rank knows."""
        self._save_after: int | None = None
        """Step of this process after which all ranks save."""
        self._round = 0
        self._last_poll_at = 0.0
        # The script checks for this file at every step, so it is node-local even on a node without the directory.
        separator = "/" if os.path.isdir(env["TFT_SOCKETS"]) else "."
        self._flag_file = f"{env['TFT_SOCKETS']}{separator}save-now.{os.getpid()}"
        self.is_due = False
        """Whether the script is to save now."""

    def on_torch_import(self, torch: Any) -> None:
        from torch.optim.optimizer import register_optimizer_step_pre_hook

        os.environ[SAVE_NOW_VARIABLE] = self._flag_file
        register_optimizer_step_pre_hook(lambda *details: self.before_step())
        self._steps.after_step.append(self.after_step)

    def on_transformers_import(self, module: Any) -> None:
        """``transformers.trainer_callback`` is imported."""
        usual = module.CallbackHandler.on_step_end

        @functools.wraps(usual)
        def on_step_end(handler: Any, args: Any, state: Any, control: Any) -> Any:
            control = usual(handler, args, state, control)
            control.should_save |= self.is_due and args.save_strategy != "no"
            return control

        module.CallbackHandler.on_step_end = on_step_end

    # -- the ranks agree on a step -----------------------------------------------------------------

    @property
    def _is_first_rank(self) -> bool:
        """The script may say which rank this is when the ranks meet."""
        return self._env["RANK"] == "0"

    def after_step(self) -> None:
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
        """Shared files may hang, and the training must not wait for them."""
        while REQUEST_FILE not in os.listdir(self._env["TFT_RANKS"]):
            time.sleep(POLL_INTERVAL_SECONDS)
        self._is_requested = True

    def _schedule_save(self, step: int) -> None:
        """Choose a step, or learn which one the first rank has chosen."""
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
            else:  # too late: the first rank sees that one is missing
                self._round += 1

    def _confirm_with_all_ranks(self) -> bool:
        """Whether no rank has missed it. The first one decides, and the others wait for that."""
        store, ranks = default_store_and_size()
        if ranks == 1:
            return True
        if self._is_first_rank:
            self._is_requested = store.add(self._store_key("known"), 0) < ranks - 1
            store.set(self._store_key("decision"), "later" if self._is_requested else "save")
        return bool(store.get(self._store_key("decision")) == b"save")

    def _store_key(self, name: str) -> str:
        return f"launcher/save/{self._round}/{name}"

    # -- the save ----------------------------------------------------------------------------------

    def before_step(self) -> None:
        """The script is about to make a step. If it has saved, that would be repeated: wait for the end."""
        if not self.is_due:
            return
        self.is_due = False
        Path(self._flag_file).unlink(missing_ok=True)
        has_saved = self._finish_save()
        if self._is_first_rank:
            open(os.path.join(self._env["TFT_RANKS"], SAVED_FILE if has_saved else NOT_SAVED_FILE), "w").close()
        time.sleep(POST_SAVE_WAIT_SECONDS if has_saved else 0)
