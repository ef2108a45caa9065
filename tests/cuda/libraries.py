"""Build the stub libraries for an environment with a CUDA 13 wheel of torch."""

from __future__ import annotations

import re
import shutil
import subprocess
from pathlib import Path

from tests.support.paths import REPOSITORY

SOURCES = Path(__file__).with_name("stubs")
TORCH_LIBRARIES = ("torch_cuda", "c10_cuda", "torch_python", "torch_cpu", "caffe2_nvrtc")
#: The real library provides these functions, which need no GPU.
REAL_FUNCTIONS = {"ncclGetVersion", "ncclGetErrorString"}
#: torch looks these functions up at run time.
NVML_FUNCTIONS = {
    "nvmlInit",
    "nvmlInit_v2",
    "nvmlSystemGetCudaDriverVersion_v2",
    "nvmlDeviceGetHandleByPciBusId_v2",
    "nvmlDeviceGetNvLinkRemoteDeviceType",
    "nvmlDeviceGetNvLinkRemotePciInfo_v2",
    "nvmlDeviceGetComputeRunningProcesses",
    "nvmlDeviceGetGpuFabricInfoV",
}


def imported_functions(packages: Path) -> set[str]:
    """Return the functions of CUDA, cuBLAS and NCCL that torch links to."""
    libraries = [packages / "torch" / "lib" / f"lib{name}.so" for name in TORCH_LIBRARIES]
    symbols = subprocess.check_output(["nm", "--dynamic", "--undefined-only", *libraries], text=True, timeout=120)
    return set(re.findall(r" ((?:__cuda|cuda[A-Z]|cu[A-Z]|cublas|nccl[A-Z])\w*)", symbols))


def build_stubs(environment: Path, folder: Path) -> dict[str, str]:
    """Build the stubs in ``folder``, and return the variables with which a process uses them."""
    (packages,) = environment.glob("lib/python*/site-packages")
    functions = (imported_functions(packages) | NVML_FUNCTIONS) - REAL_FUNCTIONS
    defaults = folder / "defaults.c"
    defaults.write_text("".join(f"__attribute__((weak)) int {name}(void) {{ return 0; }}\n" for name in functions))

    library = folder / "libcuda.so.1"
    flags = ["-shared", "-fPIC", f"-I{SOURCES}", f"-I{packages}/nvidia/cu13/include", f"-Wl,-soname,{library.name}"]
    subprocess.run(["gcc", *flags, "-o", library, defaults, *SOURCES.glob("*.c")], check=True, timeout=120)
    (folder / "libnvidia-ml.so.1").symlink_to(library)
    shutil.copy(REPOSITORY / "tests" / "gpu" / "nvml.py", folder / "pynvml.py")
    (folder / "sitecustomize.py").write_text("import pynvml\n")  # The launcher may reorder the import path later.
    return {"LD_PRELOAD": str(library), "LD_LIBRARY_PATH": str(folder), "PYTHONPATH": f"{folder}:{REPOSITORY}"}
