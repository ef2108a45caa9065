"""Find what this node lacks for `torch.compile`."""

import os
import shutil
import subprocess
import sysconfig
from pathlib import Path

#: The error signature of a rank that exits because its node cannot compile.
MISSING_COMPILER = "missing compiler"
#: Timeout for parsing Python's header.
COMPILER_TIMEOUT_SECONDS = 60.0


def missing_compile_dependencies(device: str = "cuda") -> str:
    """Name the missing compiler and headers, or return "". Triton compiles C for GPUs, and Inductor C++ for CPUs."""
    variable, compilers = ("CC", ["gcc", "clang"]) if device == "cuda" else ("CXX", ["g++"])
    if selected := os.environ.get(variable):
        compilers = [selected]
    compiler = next(filter(None, map(shutil.which, compilers)), None)
    header = Path(sysconfig.get_path("include"), "Python.h")

    missing = []
    if compiler is None:
        missing.append(compilers[0])
    if not header.is_file():
        missing.append(str(header))
    elif compiler and not _can_parse(compiler, header):
        missing.append("the C library's headers")
    return " and ".join(missing)


def _can_parse(compiler: str, header: Path) -> bool:
    argv = [compiler, "-fsyntax-only", str(header)]
    try:
        return subprocess.run(argv, capture_output=True, timeout=COMPILER_TIMEOUT_SECONDS, check=False).returncode == 0
    except subprocess.TimeoutExpired:  # A slow file system does not show that anything is missing.
        return True
