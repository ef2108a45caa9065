"""Keep the W&B runs of a user's script together across restarts, by wrapping ``wandb.init``.

By default, a run joins a W&B group named after the launcher's run. After a restart, a rank resumes its previous W&B
run if that is unambiguous: the rank has never started more than one run in an attempt, and the same program is logging
to the same project. A script that starts several runs gets new ones in the same group.

If W&B cannot be reached, the run logs to disk instead of raising. "Stop run" cancels the launcher's run.

Anything that the user chose (in arguments, ``settings``, `wandb.setup` or variables) is left unchanged.
"""

from __future__ import annotations

import atexit
import functools
import inspect
import os
import shlex
import sys
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

from launcher.common.files import create_once
from launcher.common.protocol.rank_settings import RankSettings
from launcher.extras.hooks.hook_config import read_hook_config
from launcher.extras.hooks.script_log import errors_logged, log
from launcher.run.wandb_run import (
    FAST_FLUSH_SETTINGS,
    TIMEOUT_ENV,
    cancel_run,
    fail_runs,
    rejection_reason,
    supported_settings,
)

#: Options whose name in `wandb.Settings` differs from the argument of `wandb.init`.
SETTING_NAMES = {"id": "run_id", "group": "run_group"}
#: Options with which the user decides which W&B run is written.
RUN_SELECTORS = ("id", "resume_from", "fork_from", "sweep_id", "launch")
#: How long a script that raised an exception may keep uploading. The client's own default is to wait forever.
FAILURE_UPLOAD_TIMEOUT_SECONDS = 10.0


def create() -> WandbInit:
    return WandbInit(read_hook_config(defaults=os.environ))


class WandbInit:
    """Wraps ``wandb.init`` to group and resume a script's W&B runs, and to log offline if W&B is unreachable."""

    def __init__(self, env: Mapping[str, object]) -> None:
        settings = RankSettings.from_env(env)
        self._run_dir = Path(settings.events_file).parent
        self._replica = settings.command_replica or str(settings.replica)
        self._attempt = settings.attempt
        self._wandb: Any = None
        self._sync_dirs: set[str] = set()
        """Folders of the online runs that this process started."""

    def on_import(self, wandb: Any) -> None:
        if not hasattr(wandb, "init"):  # A folder of W&B logs was imported as a namespace package.
            return
        self._wandb = wandb
        original = wandb.init

        @functools.wraps(original)
        def init(*args: Any, **kwargs: Any) -> Any:
            arguments = dict(zip(inspect.signature(original).parameters, args, strict=False))
            if len(arguments) < len(args) or arguments.keys() & kwargs.keys():
                return original(*args, **kwargs)  # This raises the normal TypeError.
            return self._init(original, arguments | kwargs)

        wandb.init = init

    def _init(self, original: Callable[..., Any], arguments: dict[str, Any]) -> Any:
        """Call ``wandb.init`` with the launcher's defaults, falling back to a new or offline run."""
        added: dict[str, Any] = {}
        purpose = ""
        with errors_logged("continue the W&B run"):
            purpose = self._run_key(arguments)
            added = self._defaults(arguments, purpose)
        try:
            run = original(**arguments | added)
        except self._wandb.errors.CommError as error:
            # Training must not fail because of an outage, or because the previous run has been deleted.
            has_fallback = "id" in added if rejection_reason(error) else not self._user_value(arguments, "mode")
            if not has_fallback:
                raise
            added = {name: value for name, value in added.items() if name not in ("id", "resume")}
            if rejection_reason(error):
                run = original(**arguments | added)
            else:
                run = original(**arguments | added | {"mode": "offline"})
                folder = shlex.quote(os.path.dirname(run.dir))
                log(f"W&B cannot be reached, so this attempt logs to disk; upload with `wandb sync {folder}`")
        with errors_logged("record the W&B run"):
            self._on_started(run, arguments, purpose, is_resumed="id" in added)
        return run

    def _defaults(self, arguments: Mapping[str, Any], purpose: str) -> dict[str, Any]:
        """Return the arguments that the user left unset, claiming any resumable run."""
        chosen = functools.partial(self._user_value, arguments)
        added: dict[str, Any] = {} if chosen("group") or chosen("sweep_id") else {"group": self._run_dir.name}

        settings: dict[str, Any] = {"stop_fn": functools.partial(cancel_run, self._run_dir, log), **FAST_FLUSH_SETTINGS}
        if self._attempt > 1:
            settings["init_timeout"] = float(TIMEOUT_ENV["WANDB_INIT_TIMEOUT"])
        settings = {name: value for name, value in settings.items() if chosen(name) is None}
        settings = supported_settings(self._wandb, settings)
        if settings:
            given = arguments.get("settings") or {}
            added["settings"] = {**given, **settings} if isinstance(given, dict) else given.model_copy(update=settings)

        may_resume = chosen("mode") in (None, "online") and chosen("resume") in (None, "allow")
        if may_resume and not any(map(chosen, RUN_SELECTORS)) and (previous := self._claim_previous_run(purpose)):
            added |= {"id": previous, "resume": "allow"}
        return added

    def _user_value(self, arguments: Mapping[str, Any], option: str) -> Any:
        """Return the value that the user chose for a W&B option, if any."""
        name = SETTING_NAMES.get(option, option)
        session = getattr(sys.modules.get("wandb.sdk.wandb_setup"), "_singleton", None)  # Set by `wandb.setup`.
        values = [arguments.get(option)]
        for settings in (arguments.get("settings"), getattr(session, "_settings", None)):
            if isinstance(settings, dict):
                values.append(settings.get(name))
            elif name in getattr(settings, "model_fields_set", (name,)):
                values.append(getattr(settings, name, None))
        values.append(os.environ.get(f"WANDB_{name.upper()}") or None)
        return next((value for value in values if value is not None), None)

    # Each run that a rank starts is recorded in a file named ``<attempt>.<W&B run ID>``, which holds its purpose.

    def _records_dir(self) -> Path:
        rank = os.environ.get("RANK") or os.environ.get("SLURM_PROCID") or "0"
        return self._run_dir / "wandb" / "started" / f"{self._replica}.{rank}"

    def _run_key(self, arguments: Mapping[str, Any]) -> str:
        """Return the key that must match in order to resume a W&B run."""
        destination = [self._user_value(arguments, option) for option in ("entity", "project")]
        return repr([os.path.basename(sys.argv[0]), *destination, arguments.get("job_type")])

    def _claim_previous_run(self, purpose: str) -> str | None:
        """Claim this rank's earlier W&B run if it can be resumed, and return its ID."""
        records = sorted((int(path.name.partition(".")[0]), path) for path in self._records_dir().glob("[0-9]*"))
        attempts = [attempt for attempt, _ in records]
        if not records or len(set(attempts)) < len(attempts) or attempts[-1] >= self._attempt:
            return None
        latest = records[-1][1]
        run_id = latest.name.partition(".")[2]
        return run_id if latest.read_text() == purpose and self._record_run(run_id, purpose) else None

    def _record_run(self, run_id: str, purpose: str) -> bool:
        """Record a W&B run for this attempt, or return False if it is already recorded."""
        self._records_dir().mkdir(parents=True, exist_ok=True)
        return create_once(self._records_dir() / f"{self._attempt}.{run_id}", purpose)

    def _on_started(self, run: Any, arguments: Mapping[str, Any], purpose: str, *, is_resumed: bool) -> None:
        """Record an online run for later attempts, and limit its upload after a crash."""
        if run.disabled or run.offline:
            return
        if is_resumed:
            # A resumed run inherits its config, and `config.update` raises if a value such as `--resume` has changed.
            sanitize = run.config._sanitize
            vars(run.config)["_sanitize"] = lambda key, val, *_, **__: sanitize(key, val, allow_val_change=True)
        if not self._user_value(arguments, "finish_timeout"):
            self._sync_dirs.add(str(Path(run.dir).parent))
            atexit.unregister(self._at_exit)
            atexit.register(self._at_exit, os.getpid())  # It must run before the client's handler.
        self._record_run(run.id, purpose)

    def _at_exit(self, pid: int) -> None:
        """Mark the W&B runs as failed after an uncaught exception, with an upload timeout.

        An outage would otherwise block the restart.
        """
        has_raised = isinstance(getattr(sys, "last_value", None), Exception)
        if pid == os.getpid() and has_raised and not fail_runs(FAILURE_UPLOAD_TIMEOUT_SECONDS):
            log(f"W&B did not finish uploading; run `wandb sync --include-online {shlex.join(self._sync_dirs)}`")
