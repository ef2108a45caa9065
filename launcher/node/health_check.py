"""Check the health of a node before each attempt."""

from __future__ import annotations

import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from launcher.common import loopback
from launcher.common.hardware import infiniband, nvml
from launcher.common.logs import logger
from launcher.common.system import call_with_timeout, run
from launcher.node import gpus

#: Minimum host memory that a rank needs for Python and torch.
MIN_BYTES_PER_RANK = 1 << 30
#: Timeout for each individual check.
CHECK_TIMEOUT_SECONDS = 60.0
#: Optional site-specific check, relative to the repository root.
NODE_CHECK_SCRIPT = Path("slurm/node-check.sh")
#: InfiniBand devices that had an active port in an earlier check by this process.
PORTS_SEEN_ACTIVE: set[str] = set()


def check_node(device: str, ranks: int, *, guards_loopback: bool = False, skip_script: bool = False) -> str | None:
    """Check this node's health, and return its problems or None.

    ``skip_script`` skips the site's check script. Use it inside an image, which lacks the tools that the script needs.
    """
    import psutil  # outside the timed checks, because imports read from the shared file system

    checks: dict[str, Callable[[], str | None]] = {
        "the memory": partial(_check_memory, psutil.virtual_memory().available, ranks),
        "InfiniBand": _check_infiniband,
        "the local disk": _check_disk,
    }
    if guards_loopback:
        checks["the kernel"] = loopback.kernel_problem
    if not skip_script:
        checks[str(NODE_CHECK_SCRIPT)] = _run_check_script
    if device == "cuda" and nvml.is_driver_hung():  # An earlier query has already waited for the full timeout.
        checks["the NVIDIA driver"] = lambda: nvml.TIMEOUT_MESSAGE
    elif device == "cuda":
        import pynvml

        checks["the NVIDIA driver"] = partial(gpus.health_problem, pynvml, ranks)
    problems = [_run_with_timeout(name, check) for name, check in checks.items()]
    return "; ".join(filter(None, problems)) or None


def check_node_for_user_command(device: str) -> tuple[str | None, str | None]:
    """Return the site script's problem and the built-in checks' problems.

    Free memory and the number of GPUs are not checked, because the command's needs are unknown. It may share its GPUs
    with other processes of its job, and they need not be NVIDIA's.
    """
    return _run_with_timeout(str(NODE_CHECK_SCRIPT), _run_check_script), check_node(device, 0, skip_script=True)


def _run_with_timeout(name: str, check: Callable[[], str | None]) -> str | None:
    """Run ``check`` in a thread that is abandoned on timeout, and return its problem.

    An unresponsive device is faulty. However, the disk check and the site's script may be blocked on a shared file
    system, and then moving to another node would not help.
    """
    result = call_with_timeout(check, CHECK_TIMEOUT_SECONDS)
    if not result.done():
        return None if check in (_check_disk, _run_check_script) else f"{name} did not respond in time"
    if error := result.exception():
        return f"checking {name} failed: {error}"
    return result.result()


def _check_memory(free: int, ranks: int) -> str | None:
    needed = MIN_BYTES_PER_RANK * ranks
    if free >= needed:
        return None
    return f"only {free / 2**30:.1f} GiB of memory is free, but {ranks} ranks need {needed / 2**30:.0f} GiB"


def _check_disk() -> None:
    with tempfile.TemporaryFile() as file:
        file.write(bytes(1 << 16))


def _run_check_script() -> str | None:
    """Run the site's check script, and return its failure. A timeout is not a failure."""
    if not NODE_CHECK_SCRIPT.is_file():
        return None
    # The script's child processes may use the GPUs, so kill them all before `_run_with_timeout` stops waiting.
    limit = 0.9 * CHECK_TIMEOUT_SECONDS
    started = time.monotonic()
    result = run(["timeout", "--signal=KILL", f"{limit:g}", "bash", str(NODE_CHECK_SCRIPT)], 2 * CHECK_TIMEOUT_SECONDS)
    if time.monotonic() - started >= limit:
        return None

    last_line = (result.stdout + result.stderr).strip().rpartition("\n")[2]
    return f"{NODE_CHECK_SCRIPT} failed: {last_line or result.returncode}" if result.returncode else None


def _check_infiniband() -> str | None:
    """Return a problem if InfiniBand links went down since an earlier call.

    A link that went down before the first check may be either faulty or unused, so it is only logged.
    """
    ports = [port for port in infiniband.read_ports() if port.is_infiniband]
    up = {port.device for port in ports if port.is_active}
    unplugged = {port.device for port in ports if port.was_unplugged}

    lost = sorted(PORTS_SEEN_ACTIVE - up)
    PORTS_SEEN_ACTIVE.update(up)
    if lost and up:  # if no link is up, the whole fabric is down and another node would not help
        return f"InfiniBand link lost on {', '.join(lost)}"
    if unplugged and up:
        names = ", ".join(sorted(unplugged))
        logger.warning(f"InfiniBand link on {names} went down after this node booted; check for a loose cable")
    return None
