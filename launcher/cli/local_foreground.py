"""Start a local run, follow it until it exits, and cancel it on Ctrl-C."""

from __future__ import annotations

import contextlib
import os
from functools import partial

from launcher.cli.terminal_monitor import follow_in_terminal
from launcher.common.errors import KitError
from launcher.common.system import Echo, signals_ignored, stop_on_signals
from launcher.config.settings import Settings
from launcher.jobs import local
from launcher.jobs.cancel import cancel
from launcher.jobs.run_checkpoints import describe_command_checkpoint
from launcher.jobs.submit import describe_run_size
from launcher.run.directory import RunDir
from launcher.run.run_kind import RunKind
from launcher.slurm.commands import Slurm


def run_locally(settings: Settings, echo: Echo) -> int:
    """Start a run without Slurm, display it until it exits, and return the exit code. Ctrl-C cancels the run."""
    with stop_on_signals():
        run = local.start_local_run(settings, os.environ, echo)
        try:
            echo(f"run {run.name}: {describe_run_size(run)} on this machine; press Ctrl-C to stop it")
            echo(f"output: {os.path.relpath(run.log(0, 'out'))}")
            return follow_in_terminal(run, Slurm(), echo)
        except KeyboardInterrupt:
            _cancel_local_run(run, echo)
            raise
        finally:
            if settings.kind is RunKind.PLAIN_COMMAND:
                with contextlib.suppress(OSError):  # Ctrl-C may have killed the process that reads our output.
                    echo(describe_command_checkpoint(run))


def _cancel_local_run(run: RunDir, echo: Echo) -> None:
    """Cancel a local run after the first Ctrl-C and wait for it to exit, letting it save first if it can.

    A second Ctrl-C, or a KitError while cancelling, stops the run immediately.
    """
    manifest = run.manifest()
    saves = manifest.may_save_on_cancel
    outcome = "will finish this step, save its state and exit" if saves else "will finish this step and exit"
    if manifest.is_plain_command:
        run.interrupt_marker.touch()
        outcome = "also receives Ctrl-C and has up to four minutes to save its state"
    with contextlib.suppress(OSError):  # Ctrl-C may have killed the process that reads our output.
        echo(f"{run.name} {outcome}{'. Press Ctrl-C again to stop it immediately' if saves else ''}")

    stop = partial(cancel, run, Slurm(), lambda line: None)
    try:
        stop(now=not saves)
    except (KeyboardInterrupt, KitError):
        with signals_ignored():
            stop(now=True)
