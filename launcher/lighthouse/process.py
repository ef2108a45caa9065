"""Start and stop a lighthouse's supervisor process."""

from __future__ import annotations

import getpass
import os
import resource
import signal
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

from launcher.common.absorbed_errors import absorb
from launcher.common.errors import KitError, QueryError, UsageError
from launcher.common.files import probe_disk_full
from launcher.common.import_paths import module_argv
from launcher.common.logs import ignore_errors
from launcher.common.system import CommandRunner, run, signal_processes, start_detached, wait_until
from launcher.lighthouse.client import connection_problem, status_problem
from launcher.lighthouse.registry import Address, LighthouseDir, is_supervisor_alive
from launcher.slurm.commands import Slurm
from launcher.slurm.slurm_records import is_preempted

#: Timeout for a new lighthouse to start serving, which can be slow on a busy machine.
START_TIMEOUT_SECONDS = 300.0
#: Replaces `START_TIMEOUT_SECONDS` if not even the supervisor responds at the address that it has published.
WRONG_ADDRESS_TIMEOUT_SECONDS = 30.0
#: Timeout for the supervisor to exit after a signal.
STOP_TIMEOUT_SECONDS = 15.0
#: Command that queries whether systemd kills a user's processes at logout.
KILL_USER_PROCESSES_QUERY = (
    "busctl",
    "get-property",
    "org.freedesktop.login1",
    "/org/freedesktop/login1",
    "org.freedesktop.login1.Manager",
    "KillUserProcesses",
)
#: Contains a file for each user whose `systemd-run --user` services keep running after logout.
LINGER_DIR = Path("/var/lib/systemd/linger")
#: Shows whether this process belongs to a login session or to the user's service manager.
CGROUP_FILE = Path("/proc/self/cgroup")


def early_exit_risk(run: CommandRunner = run) -> str:
    """Return why a background process might be killed early, or ""."""
    if "SLURMD_NODENAME" in os.environ:
        return "this shell runs inside a Slurm job, and its processes are killed when that job ends"

    seconds, _ = resource.getrlimit(resource.RLIMIT_CPU)
    if seconds != resource.RLIM_INFINITY:
        return f"processes on this machine are limited to {seconds / 60:.0f} min of CPU time (`ulimit -t`)"

    with ignore_errors(QueryError):  # The machine may not have systemd.
        if run(KILL_USER_PROCESSES_QUERY).stdout.strip() == "b true" and not _survives_logout():
            return "this machine kills your processes when you log out"
    return ""


def _survives_logout() -> bool:
    """Return True if this process survives a logout despite ``KillUserProcesses``.

    systemd kills everything in the login session, even if lingering is enabled.
    """
    is_outside_session = "/user@" in CGROUP_FILE.read_text()
    return is_outside_session and (LINGER_DIR / getpass.getuser()).exists()


def check_name_ownership(folder: LighthouseDir) -> None:
    """Check that this user may use the lighthouse directory.

    Replacing another user's lighthouse would leave its run with a guardian that has no permission to manage the run.
    """
    is_read_only = folder.path.exists() and not os.access(folder.path, os.W_OK)
    address = None if is_read_only else folder.address()
    belongs_to_other_user = (
        address is not None and address.user != getpass.getuser() and not folder.reachability_problem(address.url)
    )
    if is_read_only or belongs_to_other_user:
        raise UsageError(
            f"another user has a lighthouse named {folder.name}: choose a different name with --name, or with "
            "TFT_LIGHTHOUSE_NAME for a job"
        )


def start_lighthouse(args: Sequence[str], folder: LighthouseDir, env: Mapping[str, str] | None = None) -> Address:
    """Start a detached lighthouse, and return its address once it responds.

    Args:
        args: The command-line arguments, starting with ``lighthouse``. ``--detach`` is removed.

    Raises:
        KitError: The lighthouse did not start or is unreachable. The supervisor is terminated, and the message is its
            output or a diagnosis. This is a UsageError if the supervisor exited with one.
    """
    command = [*module_argv("launcher"), *(arg for arg in args if arg != "--detach")]
    return start_supervisor(command, folder, folder.supervisor_log, env)


def start_supervisor(
    command: Sequence[str], folder: LighthouseDir, log_path: Path, env: Mapping[str, str] | None
) -> Address:
    """Run a supervisor's ``command`` in the background, like `start_lighthouse`."""
    folder.path.mkdir(parents=True, exist_ok=True)
    with log_path.open("ab") as log:
        log_offset = log.tell()
        process = start_detached(command, log, env)

    def has_started_or_exited() -> bool:
        return process.poll() is not None or _serving_address(folder, process.pid) is not None

    try:
        if not wait_until(has_started_or_exited, WRONG_ADDRESS_TIMEOUT_SECONDS):
            wait_until(
                lambda: has_started_or_exited() or _has_wrong_address(folder, process.pid),
                START_TIMEOUT_SECONDS - WRONG_ADDRESS_TIMEOUT_SECONDS,
                interval=1.0,
            )
        if address := _serving_address(folder, process.pid):
            return address
    except BaseException:  # Ctrl-C
        process.terminate()
        raise

    problem = _unreachable_reason(folder, process.pid) if process.poll() is None else None
    process.terminate()
    output = log_path.read_bytes()[log_offset:].decode(errors="replace").strip()
    error_type = UsageError if process.wait(STOP_TIMEOUT_SECONDS) == UsageError.exit_code else KitError
    if problem:
        raise KitError(problem)
    disk_error = probe_disk_full(folder.path)
    detail = f" ({disk_error})" if disk_error else " and produced no output"
    raise error_type(output.removeprefix("error: ") or f"the lighthouse did not start{detail}")


def _has_wrong_address(folder: LighthouseDir, pid: int) -> bool:
    address = folder.address()
    return address is not None and address.pid == pid and bool(connection_problem(address.url))


def _unreachable_reason(folder: LighthouseDir, pid: int) -> str | None:
    address = folder.address()
    if address is None or address.pid != pid or not (problem := status_problem(address.url)):
        return None
    return (
        f"the lighthouse started on {os.uname().nodename}, but {address.url} does not respond ({problem}): if "
        "`lighthouse_host` is set, it must be an address of this machine"
    )


def _serving_address(folder: LighthouseDir, pid: int) -> Address | None:
    """Return the address of supervisor ``pid`` if its lighthouse responds."""
    address = folder.address()
    if address is None or address.pid != pid or folder.reachability_problem(address.url) or status_problem(address.url):
        return None
    return address


def stop_lighthouse(folder: LighthouseDir, echo: Callable[[str], None] = print) -> bool:
    """Stop the lighthouse in ``folder``, and return whether it was running.

    No takeover follows. Unless a replica group hosts the lighthouse, it must be on this machine.
    """
    generation = folder.latest_generation()
    address = folder.address()
    if address is None and folder.takeover_terms() is None:
        return False

    if address is None or folder.is_hosted():
        folder.forbid_takeover(generation)
        # The withdrawal also defeats a takeover in progress, unless that has just published its address.
        if not folder.withdraw(generation) and folder.latest_generation() > generation:
            return stop_lighthouse(folder, echo)
        return address is not None

    is_alive = is_supervisor_alive(address)
    folder.forbid_takeover(generation)
    if is_alive:
        terminate_supervisor(address)
    else:
        echo(f"{address.url} was published, but its process {address.pid} is gone: cleaned up")
    if not folder.withdraw(generation) and folder.is_hosted():  # A takeover was faster.
        return stop_lighthouse(folder, echo)
    return is_alive


def terminate_supervisor(address: Address) -> None:
    """Stop a supervisor on this machine, with SIGKILL if necessary."""
    for stop_signal in (signal.SIGTERM, signal.SIGKILL):
        if is_supervisor_alive(address):
            signal_processes([address.pid], stop_signal)
        if wait_until(lambda: not is_supervisor_alive(address), STOP_TIMEOUT_SECONDS):
            return
    raise KitError(f"lighthouse process {address.pid} did not exit, even after SIGKILL")


def is_own_job_cancelled(env: Mapping[str, str], slurm: Slurm) -> bool:
    """Return True if a user is known to have cancelled the job of this process."""
    if "SLURM_JOB_ID" not in env:
        return False
    with absorb("check whether the lighthouse's job was cancelled", KitError):
        fields = slurm.job_fields(env["SLURM_JOB_ID"])
        is_terminating = fields.get("JobState") in ("COMPLETING", "CANCELLED")
        is_requeued = int(fields.get("Restarts", "0")) > int(env.get("SLURM_RESTART_COUNT") or "0")
        is_at_time_limit = fields.get("Reason") == "TimeLimit"
        if is_terminating and not is_requeued and not is_at_time_limit:
            return not is_preempted(fields)  # With PreemptMode=CANCEL, the other fields are the same as after scancel.
    return False
