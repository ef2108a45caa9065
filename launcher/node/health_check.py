"""Health check of a node before each start of the ranks."""

from __future__ import annotations

import contextlib
import tempfile
import threading
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

from launcher.common.launcher_log import log_error
from launcher.common.system import run
from launcher.node import gpus

#: Bytes of memory that a rank needs at least, for Python and torch.
MIN_BYTES_PER_RANK = 1 << 30
#: Seconds for one check.
CHECK_TIMEOUT_SECONDS = 60.0
#: The site's own check, from the root of the repository. It is run if it is there.
NODE_CHECK_SCRIPT = Path("slurm/node-check.sh")
INFINIBAND_SYSFS = Path("/sys/class/infiniband")
#: Ports that had a link at an earlier check of this process.
PORTS_SEEN_ACTIVE = set[str]()


def check_node(device: str, ranks: int, *, skip_script: bool = False) -> str:
    """Why ``ranks`` ranks cannot run on this node; empty if they can. An image (``is_image``) lacks what the site's own
    check needs."""
    import psutil  # here, and not in a check with its time limit: libraries are on the shared file system

    checks: dict[str, Callable[[], str]] = {
        "the memory": partial(_check_memory, psutil.virtual_memory().available, ranks),
        "InfiniBand": _check_infiniband,
        "the local disk": _check_disk,
    }
    if not skip_script:
        checks[str(NODE_CHECK_SCRIPT)] = _run_check_script
    if device == "cuda":
        import pynvml

        checks["the NVIDIA driver"] = partial(gpus.health_problem, pynvml, ranks)
    return "; ".join(filter(None, (_run_with_timeout(name, check) for name, check in checks.items())))


def check_node_for_user_command(device: str) -> tuple[str, str]:
    """Return the problems found by the site's check and by the built-in checks, for a command with unknown needs.

    The command may share its GPUs with other processes of its job, and they need not be NVIDIA's.
    """
    return _run_with_timeout(str(NODE_CHECK_SCRIPT), _run_check_script), check_node(device, 0, skip_script=True)


def _run_with_timeout(name: str, check: Callable[[], str]) -> str:
    """What a check says. A device that does not answer is broken. But the disk and the site's script may wait for a
    shared file system. If that hangs, another node would not help. So these two count only if they answer."""
    answers = ["" if check in (_check_disk, _run_check_script) else f"{name} did not answer in time"]

    def ask() -> None:
        try:
            answers.append(check())
        except Exception as error:
            answers.append(f"{name} gives an error: {error}")

    thread = threading.Thread(target=ask, daemon=True)
    thread.start()
    thread.join(CHECK_TIMEOUT_SECONDS)
    return answers[-1]


def _check_memory(free: int, ranks: int) -> str:
    needed = MIN_BYTES_PER_RANK * ranks
    if free >= needed:
        return ""
    return f"{free / 2**30:.1f} GiB of memory are free, and {ranks} ranks need {needed / 2**30:.0f}"


def _check_disk() -> str:
    with tempfile.TemporaryFile() as file:
        file.write(bytes(1 << 16))
    return ""


def _run_check_script() -> str:
    if not NODE_CHECK_SCRIPT.is_file():
        return ""
    # What it has started may use the GPUs. So all of that ends before `_run_with_timeout` gives up.
    limit = 0.9 * CHECK_TIMEOUT_SECONDS
    began = time.monotonic()
    done = run(["timeout", "--signal=KILL", f"{limit:g}", "bash", str(NODE_CHECK_SCRIPT)], 2 * CHECK_TIMEOUT_SECONDS)
    if time.monotonic() - began >= limit:
        return ""

    last = (done.stdout + done.stderr).strip().rpartition("\n")[2]
    return f"{NODE_CHECK_SCRIPT} says: {last or done.returncode}" if done.returncode else ""


def _check_infiniband() -> str:
    """Ports that have lost their link while the run was on this node.

    If a port has lost it earlier, nobody knows whether it is broken or not in use any more. That is only told.
    """
    up, unplugged = set[str](), set[str]()
    for port in sorted(INFINIBAND_SYSFS.glob("*/ports/*")):
        with contextlib.suppress(OSError):  # not every device tells all this
            if "InfiniBand" not in (port / "link_layer").read_text():
                continue
            if "ACTIVE" in (port / "state").read_text():
                up.add(port.parts[-3])
            elif int((port / "counters/link_downed").read_text()):
                unplugged.add(port.parts[-3])

    lost = sorted(PORTS_SEEN_ACTIVE - up)
    PORTS_SEEN_ACTIVE.update(up)
    if lost and up:  # else the whole network is down, and another node would not help
        return f"InfiniBand has lost its link at {', '.join(lost)}"
    if unplugged and up:
        names = ", ".join(sorted(unplugged))
        log_error(f"InfiniBand has no link at {names}, but had one since this node was started: is a cable loose?")
    return ""
