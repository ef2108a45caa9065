"""Select the device type, and check that torch can use this node's driver, GPU and compiler."""

from __future__ import annotations

import contextlib
import os
import socket
import sys
import traceback
from collections.abc import Iterator

import torch

from launcher.common.compiler import MISSING_COMPILER, missing_compile_dependencies
from launcher.common.hardware.nvml import DriverError, DriverTimeoutError, query_driver
from launcher.common.protocol.exit_causes import CANNOT_COMPILE, Cause, RankExit, format_reason


def select_device(kind: str) -> None:
    """Hide all GPUs if ``kind`` is "cpu". Otherwise, exit unless CUDA is usable.

    torch, torchft and scripts use any GPU that they can see. Conversely, a GPU job must not silently train on CPU.
    """
    if kind == "cpu":
        os.environ["CUDA_VISIBLE_DEVICES"] = ""
        return
    require_driver(torch.version.cuda)
    if not torch.cuda.is_available():
        sys.exit(
            "error: no CUDA device is visible on this node; check the driver, GRES and CUDA_VISIBLE_DEVICES, "
            "or set TFT_DEVICE=cpu to train on CPU"
        )
    keep_triton_cache_on_node()


def keep_triton_cache_on_node() -> None:
    """Put Triton's cache next to Inductor's, unless the user has set TRITON_HOME or TRITON_CACHE_DIR.

    Works around: before Inductor redirects that cache, Triton builds a module in the home directory. Nodes may be
    unable to write there, and on NFS, the ranks would replace a file that others have loaded.
    """
    from torch._inductor.runtime.cache_dir_utils import default_cache_dir

    inductor_cache = os.environ.get("TORCHINDUCTOR_CACHE_DIR") or default_cache_dir()
    os.environ.setdefault("TRITON_HOME", os.path.abspath(inductor_cache))  # Triton prefers TRITON_CACHE_DIR.


def require_driver(cuda_version: str | None) -> None:
    """Raise `RankExit` if the driver hangs or is too old for torch.

    ``cuda_version`` is the CUDA version for which torch was built, or None if it needs no NVIDIA driver.
    """
    if cuda_version is None:
        return
    try:
        installed = query_driver(lambda nvml: nvml.nvmlSystemGetCudaDriverVersion_v2())
    except DriverTimeoutError as error:  # torch's own queries would block without a timeout.
        raise RankExit(format_reason(Cause.UNFIT_NODE, str(error)), Cause.UNFIT_NODE) from None
    except DriverError:  # The health check reports NVML errors.
        return
    if installed // 1000 < int(cuda_version.partition(".")[0]):
        raise RankExit(
            f"error: this node's NVIDIA driver supports CUDA {installed // 1000}.{installed % 1000 // 10}, but "
            f"torch requires {cuda_version}; run `make setup TORCH_CUDA=cu126` and resubmit "
            "(docs/getting-started/installation.md, GPUs)",
            Cause.ENVIRONMENT,
        )


def require_supported_gpu(gpu: int) -> None:
    """Exit if torch was not built for this GPU, as with a CUDA 12.6 build on a B200.

    torch itself only warns, and later fails with an error that looks transient.
    """
    major, minor = torch.cuda.get_device_capability(gpu)

    def supports(arch: str) -> bool:
        """Return True if this GPU can run code that was built for ``arch``.

        An NVIDIA GPU runs binaries up to its version within the same major version, and can compile the PTX ("compute")
        of any version up to its own. AMD targets start with "gfx".
        """
        prefix, _, version = arch.partition("_")
        built_for = int(version.rstrip("af") or "0")
        if prefix.startswith("gfx"):
            return True
        if built_for > 10 * major + minor:
            return False
        is_ptx = prefix == "compute"
        return is_ptx or built_for // 10 == major

    if not any(map(supports, torch.cuda.get_arch_list())):
        sys.exit(
            f"error: this build of torch does not support {torch.cuda.get_device_name(gpu)}; install one that does "
            "(docs/getting-started/installation.md, GPUs)"
        )


@contextlib.contextmanager
def explain_missing_compiler(device: str, *, may_fall_back: bool = False) -> Iterator[None]:
    """Turn a compilation that failed for lack of a compiler into a `RankExit`.

    A check in advance would reject nodes that need no compiler, because their cache has all kernels.

    Args:
        may_fall_back: True if the launcher may restart the ranks uncompiled, whatever made the compilation fail.
    """
    try:
        yield
    except Exception as raised:
        error = raised.__cause__ if type(raised) is RuntimeError else raised  # A pipeline wraps its stages' errors.
        if not isinstance(error, torch._dynamo.exc.TorchDynamoException):
            raise
        missing = missing_compile_dependencies(device)
        if may_fall_back:
            traceback.print_exc()
            cause = f"it lacks {missing}" if missing else str(error).strip().partition("\n")[0]
            message = f"error: {socket.gethostname()} cannot compile the model: {cause}"
            raise RankExit(message, Cause.ENVIRONMENT, error=CANNOT_COMPILE) from error
        if not missing:
            raise
        raise RankExit(
            f"error: torch cannot compile the model, because {socket.gethostname()} lacks {missing}; install the "
            "compiler and the Python headers on all nodes, load them with a profile's `modules`, or pass "
            "--compile.no_enable",
            Cause.ENVIRONMENT,
            error=MISSING_COMPILER,
        ) from error
