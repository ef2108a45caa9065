"""Find what this node lacks for `torch.compile`."""

import os
import shutil
import sysconfig
from pathlib import Path

#: The error signature of a rank that exits because its node cannot compile.
MISSING_COMPILER = "missing compiler"


def missing_compile_dependencies(device: str = "cuda") -> str:
    """Name the missing compiler and header, or return "". Triton compiles C for GPUs, and Inductor C++ for CPUs."""
    variable, compilers = ("CC", ["gcc", "clang"]) if device == "cuda" else ("CXX", ["g++"])
    if selected := os.environ.get(variable):
        compilers = [selected]
    header = Path(sysconfig.get_path("include"), "Python.h")

    missing = []
    if not any(map(shutil.which, compilers)):
        missing.append(compilers[0])
    if not header.is_file():
        missing.append(str(header))
    return " and ".join(missing)
