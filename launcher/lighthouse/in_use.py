"""Detect that `lighthouse up` would repeat a running lighthouse, or that `lighthouse down` would harm a run."""

from __future__ import annotations

import getpass
import shlex

from launcher.common.errors import LAUNCHER, KitError, UsageError
from launcher.lighthouse.client import parse_url, status_problem
from launcher.lighthouse.registry import LighthouseDir, is_known_dead
from launcher.run.directory import Outputs
from launcher.slurm.commands import Slurm


def format_options(heartbeat_ms: int, *, act: bool) -> str:
    """Format the options that a lighthouse's address does not show. The result is stored."""
    return f"--heartbeat-timeout-ms {heartbeat_ms} {'--act' if act else '--no-act'}"


def already_up_message(folder: LighthouseDir, outputs: Outputs, url: str, options: str, slurm: Slurm) -> str:
    """Return a message if this user's reusable lighthouse already responds at ``url``.

    Raises UsageError if that lighthouse has published other ``options``.
    """
    address = folder.address()
    if address is None or address.url != url or address.with_run or address.user != getpass.getuser():
        return ""
    if folder.reachability_problem(url) or status_problem(url):
        return ""

    use = describe_use(folder, outputs, slurm)
    if (current := folder.options()) not in ("", options):
        stop = f"stop it with `{LAUNCHER} lighthouse down --name {shlex.quote(folder.name)}`"
        advice = f"{use}, so choose another --port" if use else f"to change them, first {stop}"
        raise UsageError(f"the lighthouse {url} is already up with other options ({current}); {advice}")
    message = f"lighthouse up at {url} (pid {address.pid}); it was already running, and keeps its environment"
    if not use:
        return message
    if folder.takeover_terms() is None:
        return f"{message}. {use}. For another run, start a second lighthouse with another --port"
    return f"{message}. {use}, and each further run gets its own lighthouse automatically"


def stop_warning(folder: LighthouseDir, outputs: Outputs, slurm: Slurm) -> str:
    """Return a warning if a run may still need the lighthouse."""
    address = folder.address()
    if address is None or is_known_dead(address) or not (use := describe_use(folder, outputs, slurm)):
        return ""
    host, port = parse_url(address.url)
    endpoint = [] if folder.is_hosted() else ["--host", host, "--port", str(port)]
    flags = shlex.join(["--name", folder.name, *endpoint, "--outputs", str(outputs.root)])
    return (
        f"{use}. Without the lighthouse and its guardian, the run cannot recover from a failure. To restore "
        f"them, run `{LAUNCHER} lighthouse up --detach {f'{flags} {folder.options()}'.strip()}`"
    )


def describe_use(folder: LighthouseDir, outputs: Outputs, slurm: Slurm) -> str:
    """Return a clause that names the lighthouse's active run, or ""."""
    number = folder.current_claim().run
    if number is None or (run := outputs.run_for_array(number)).has_ended():
        return ""
    try:
        is_active = any(job.is_active and job.state != "COMPLETING" for job in slurm.tasks(run))
    except KitError as error:
        return f"{run.name} may still use this lighthouse ({error})"
    return f"{run.name} still uses this lighthouse" if is_active else ""
