"""Why this rank fails, in fields that its launcher and the monitor read (`launcher/common/exit_causes.py`)."""

from __future__ import annotations

import contextlib
import json
import os
import re
import signal
import sys
import time
import traceback
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from launcher.common.exit_causes import Cause, ExitInfo, is_oom_message

#: Where this kit is.
PACKAGE_DIR = f"{Path(__file__).parents[1]}/"
#: Seconds for a rank to end that has failed. W&B may need ten.
EXIT_TIMEOUT_SECONDS = 30
#: Types of errors that another start may not meet: of the network, a file system, a GPU, the libraries between them, or
#: a lost process.
TRANSIENT_ERROR_TYPES = {"OSError", "DistError", "AcceleratorError", "RayActorError"}
#: Where such an error has no type of its own, its text names the library.
TRANSIENT_ERROR_PATTERN = re.compile("CUDA|CUDNN|CUBLAS|cuDNN|cuBLAS|NCCL|HIP|gloo")
#: What Ray raises for a worker that a signal has ended. It does not say which, so none has this number.
RAY_ACTOR_DIED_ERROR, UNKNOWN_SIGNAL = "ActorDiedError", signal.NSIG
#: Key under which the hooks pass the name of this node to `write`.
NODE_NAME_KEY = "TFT_NODE_NAME"


class KilledChild(NamedTuple):
    """A process that a signal has killed: ``-status``. Who has started it says its pid or its rank."""

    status: int = 0
    pid: int = 0
    rank: int = -1


@contextlib.contextmanager
def record_failures() -> Iterator[None]:
    """Write why this rank fails to a file that the launcher reads."""
    try:
        yield
    except BaseException as error:
        if not isinstance(error, SystemExit) or error.code:
            write_error_file(error)
            arm_exit_timeout()
        raise


def write_error_file(error: BaseException, env: Mapping[str, str] = os.environ) -> None:
    says_why = not isinstance(getattr(error, "code", ""), int)  # else its last line does, as with argparse
    message = format_error(error) if says_why else ""
    if any(map(is_torch_import_error, exception_chain(error))) and (folders := os.environ.get("LD_LIBRARY_PATH")):
        message += (
            f" (LD_LIBRARY_PATH is {folders}: it may name other versions of what torch brings. Unset it, and "
            "submit again)"
        )
    fields = {"t": time.time(), "message": message, **classify_error(error).as_fields()}
    fields |= {"pid": os.getpid(), "child": find_killed_child(error).status, "node": env.get(NODE_NAME_KEY, "")}
    path = os.path.join(env["TFT_RANKS"], f"{env['RANK']}.error")
    with contextlib.suppress(OSError), open(path, "w") as file:
        json.dump(fields, file)


def arm_exit_timeout() -> None:
    """Have the kernel end this rank if it does not do that itself. At its end, Python waits for threads, and that of
    torchft may wait for a quorum for hours. Meanwhile, nobody would know that this rank has failed."""
    signal.signal(signal.SIGALRM, signal.SIG_DFL)
    signal.alarm(EXIT_TIMEOUT_SECONDS)


def classify_error(error: BaseException) -> ExitInfo:
    """Why a rank ends that raises ``error``."""
    if known := getattr(error, "exit_info", None):
        return known if isinstance(known, ExitInfo) else ExitInfo()

    errors = list(exception_chain(error))
    cause = Cause.CRASH
    if any(map(is_torch_import_error, errors)):
        cause = Cause.ENVIRONMENT
    elif any(map(is_out_of_memory, errors)):
        cause = Cause.OUT_OF_MEMORY
    elif any(map(is_collective_timeout, errors)):
        cause = Cause.HANG
    is_mistake = cause is Cause.CRASH and isinstance(error, Exception) and not any(map(is_transient, errors))
    return ExitInfo(cause=cause, error=error_signature(error), is_mistake=is_mistake)


def exception_chain(error: BaseException) -> Iterator[BaseException]:
    """An exception, and those that have caused it."""
    one: BaseException | None = error
    while one is not None:
        yield one
        one = one.__cause__ or one.__context__


def find_killed_child(error: BaseException) -> KilledChild:
    """What an error of subprocess, torch.multiprocessing or Ray Train says of a process that was killed."""
    for each in exception_chain(error):
        workers = getattr(each, "worker_failures", None)
        for rank, why in workers.items() if isinstance(workers, dict) else ():
            if type(getattr(why, "health_check_failure", why)).__name__ == RAY_ACTOR_DIED_ERROR:
                return KilledChild(-UNKNOWN_SIGNAL, rank=rank)
        status = getattr(each, "returncode", None) or getattr(each, "exit_code", None)
        if isinstance(status, int) and status < 0:
            return KilledChild(status, pid=getattr(each, "error_pid", 0))
    return KilledChild()


def format_error(error: BaseException) -> str:
    """An exception in one line, with the one that has caused it."""
    name = "" if isinstance(error, SystemExit) else f"{type(error).__name__}: "
    text = f"{name}{' '.join(str(error).split())}"[:500]

    *_, first = exception_chain(error)
    cause = f"{type(first).__name__}: {' '.join(str(first).split())}"[:500]
    return text if str(first) in str(error) else f"{text} (after {cause})"


def format_config_error(error: BaseException) -> str:
    """Why a configuration is refused, in one line. torchtitan's own errors do not say what they are about."""
    words = " ".join(str(error).split()).removeprefix("error: ") or type(error).__name__
    raised_in = traceback.extract_tb(error.__traceback__)[-1].filename
    return words if raised_in.startswith(PACKAGE_DIR) else f"torchtitan refuses the configuration: {words}"


def error_signature(error: BaseException) -> str:
    """Equal if the same error comes again in another process: its type, and where it was raised."""
    frames = traceback.extract_tb(error.__traceback__)
    place = f" at {frames[-1].filename}:{frames[-1].lineno}" if frames else ""
    code = f" {error.code}" if isinstance(error, SystemExit) and isinstance(error.code, int) else ""
    return f"{type(error).__name__}{code}{place}"


def is_torch_import_error(error: BaseException) -> bool:
    """Whether torch cannot be imported: it is missing, or a library that it needs."""
    is_missing = isinstance(error, ImportError) or (isinstance(error, OSError) and error.errno is None)
    return is_missing and "torch" not in sys.modules


def is_out_of_memory(error: BaseException) -> bool:
    """Whether there was not enough memory, of the node or of a GPU. For some allocators torch says so in words only."""
    return isinstance(error, MemoryError) or (isinstance(error, RuntimeError) and is_oom_message(repr(error)))


def is_transient(error: BaseException) -> bool:
    """Whether another start may not meet this error, though it runs the same lines."""
    if isinstance(error, FileExistsError):  # nobody moves what is in the way
        return False
    return any(kind.__name__ in TRANSIENT_ERROR_TYPES for kind in type(error).__mro__) or bool(
        TRANSIENT_ERROR_PATTERN.search(str(error))
    )


def is_collective_timeout(error: BaseException) -> bool:
    """Whether a collective has reached its time limit: another rank of this replica group has not come."""
    frames = traceback.extract_tb(error.__traceback__)
    return bool(frames) and "/torch/distributed/" in frames[-1].filename and "timed out" in str(error).lower()
