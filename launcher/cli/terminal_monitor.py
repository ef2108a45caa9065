"""Follow a run in the terminal, as `launcher monitor` and a local `launcher submit` do."""

from __future__ import annotations

import contextlib

from rich.console import Console
from rich.live import Live

from launcher.common.system import Echo, stop_on_signals
from launcher.guardian.guardian import Guardian
from launcher.monitor.display.follow import follow_run, wait_for_run_start
from launcher.monitor.display.screen import render_log_line
from launcher.monitor.exporters.alerts import open_exporters
from launcher.run.directory import RunDir
from launcher.slurm.commands import Slurm


def follow_in_terminal(run: RunDir, slurm: Slurm, echo: Echo, *, act: bool = False, prometheus: str = "") -> int:
    """Display a run's status and export its metrics and alerts until the run exits, and return the exit code.

    This first waits for the run to start. With ``act``, this process also serves as the run's guardian. The live
    display requires a terminal, and ``act`` turns it off.
    """
    console = Console(highlight=False, markup=False, emoji=False)
    with contextlib.ExitStack() as stack:
        run_guardian = stack.enter_context(Guardian.acquire_for_run(run, slurm)).run_once if act else None
        wait_for_run_start(run, echo=echo, slurm=slurm)
        publish = stack.enter_context(open_exporters(run, prometheus, echo, is_guardian=act))

        if not console.is_terminal or act:
            return follow_run(run, echo=echo, slurm=slurm, publish=publish, act=run_guardian)

        stack.enter_context(stop_on_signals())  # Ensures that the terminal's cursor is restored.
        live = stack.enter_context(Live(console=console, auto_refresh=False))  # The display stays visible after Ctrl-C.
        try:
            return follow_run(
                run, echo=lambda text: console.print(render_log_line(text)), slurm=slurm, publish=publish, live=live
            )
        except KeyboardInterrupt:
            with contextlib.suppress(OSError):  # The terminal was closed.
                live.stop()
            raise
