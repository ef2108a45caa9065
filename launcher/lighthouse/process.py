"""Starts and ends the process of a lighthouse: its supervisor."""

from __future__ import annotations

import contextlib
import getpass
import os
import resource
import signal
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from launcher.common.errors import BlindError, KitError, UsageError
from launcher.common.files import probe_disk_full
from launcher.common.system import CommandRunner, run, start_detached, wait_until
from launcher.lighthouse.client import status_problem
from launcher.lighthouse.registry import Address, LighthouseDir, is_supervisor_alive

#: Seconds for a lighthouse to serve.
START_TIMEOUT_SECONDS = 30.0
#: Seconds for its supervisor to end.
STOP_TIMEOUT_SECONDS = 15.0
#: Asks systemd whether it ends what a user has started, when this user logs out.
KILL_USER_PROCESSES_QUERY = (
    "busctl",
    "get-property",
    "org.freedesktop.login1",
    "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager",
    "KillUserProcesses",
)
#: Users for whom systemd keeps what `systemd-run --user` has started.
LINGER_DIR = Path("/var/lib/systemd/linger")
#: Where systemd has put this process.
CGROUP_FILE = Path("/proc/self/cgroup")


def early_exit_risk(run: CommandRunner = run) -> str:
    """Why a lighthouse would end on this machine before its run does; empty if it would not."""
    if "SLURMD_NODENAME" in os.environ:
        return "this shell is a job of Slurm, which ends all your programs here with the job"

    seconds, _ = resource.getrlimit(resource.RLIMIT_CPU)
    if seconds != resource.RLIM_INFINITY:
        return f"a program on this machine may use the CPU for {seconds / 60:.0f} min only (`ulimit -t`)"

    with contextlib.suppress(BlindError):  # a machine without systemd
        if run(KILL_USER_PROCESSES_QUERY).stdout.strip() == "b true" and not _survives_logout():
            return "this machine ends your programs when you log out"
    return ""


def _survives_logout() -> bool:
    """Whether this process may stay when its user logs out.

    systemd then ends all that was started in the session of this login, also if the user lingers.
    """
    is_outside = "/user@" in CGROUP_FILE.read_text()
    return is_outside and (LINGER_DIR / getpass.getuser()).exists()


def check_name_ownership(folder: LighthouseDir) -> None:
    """Refuse a name that a lighthouse of another user has. If that one can be replaced, it would end, and its run would
    have a guardian without rights."""
    is_closed = folder.path.exists() and not os.access(folder.path, os.W_OK)
    address = None if is_closed else folder.address()
    is_of_another = (
        address is not None and address.user != getpass.getuser() and not folder.reachability_problem(address.url)
    )
    if is_closed or is_of_another:
        raise UsageError(
            f"another user has a lighthouse with the name {folder.name}: choose another one with --name, or with "
            "TFT_LIGHTHOUSE_NAME for a job"
        )


def start_lighthouse(words: Sequence[str], folder: LighthouseDir, env: Mapping[str, str] | None = None) -> Address:
    """Run ``launcher lighthouse up …`` in the background, given its words from ``lighthouse`` on, and wait until the
    lighthouse answers. If it does not, raise a KitError with the output of its supervisor."""
    command = [sys.executable, "-m", "launcher", *(word for word in words if word != "--detach")]
    folder.path.mkdir(parents=True, exist_ok=True)
    with folder.supervisor_log.open("ab") as log:
        old_output = log.tell()
        process = start_detached(command, log, env)

    try:
        wait_until(
            lambda: process.poll() is not None or _serving_address(folder, process.pid) is not None,
            START_TIMEOUT_SECONDS,
        )
        if address := _serving_address(folder, process.pid):
            return address
    except BaseException:  # Ctrl-C
        process.terminate()
        raise

    problem = _unreachable_reason(folder, process.pid) if process.poll() is None else ""
    process.terminate()
    output = folder.supervisor_log.read_bytes()[old_output:].decode(errors="replace").strip()
    kind = UsageError if process.wait(STOP_TIMEOUT_SECONDS) == UsageError.exit_code else KitError
    if problem:
        raise KitError(problem)
    why = f" ({full})" if (full := probe_disk_full(folder.path)) else ", and said nothing"
    raise kind(output.removeprefix("error: ") or f"the lighthouse did not start{why}")


def _unreachable_reason(folder: LighthouseDir, pid: int) -> str:
    """Why nobody reaches a lighthouse that was started here; empty if one can, or if it is not ready."""
    address = folder.address()
    if address is None or address.pid != pid or not (why := status_problem(address.url)):
        return ""
    return (
        f"the lighthouse has started on {os.uname().nodename}, and {address.url} does not answer ({why}): if "
        "`lighthouse_host` is set, it must be an address of this machine"
    )


def _serving_address(folder: LighthouseDir, pid: int) -> Address | None:
    """Where the lighthouse of a supervisor answers; None while it does not."""
    address = folder.address()
    if address is None or address.pid != pid or folder.reachability_problem(address.url) or status_problem(address.url):
        return None
    return address


def stop_lighthouse(folder: LighthouseDir, echo: Callable[[str], None] = print) -> bool:
    """End a lighthouse; returns whether there was one."""
    address = folder.address()
    number = folder.latest_generation()
    if address is None:
        return False

    if not is_supervisor_alive(address):
        folder.withdraw(number)
        echo(f"{address.url} was published, but its process {address.pid} is gone: cleaned up")
        return False

    for kind in (signal.SIGTERM, signal.SIGKILL):
        with contextlib.suppress(ProcessLookupError):
            os.kill(address.pid, kind)
        if wait_until(lambda: not is_supervisor_alive(address), STOP_TIMEOUT_SECONDS):
            folder.withdraw(number)
            return True
    raise KitError(f"process {address.pid} does not end, not even by SIGKILL")
