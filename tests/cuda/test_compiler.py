"""Triton with and without a C compiler and a home directory."""

import pytest

PROGRAM = """
import torch
from launcher.train.runtime.device_checks import explain_missing_compiler, select_device

select_device("cuda")
with explain_missing_compiler("cuda"):
    torch.compile(torch.sin)(torch.ones(8, device="cuda"))
"""


def test_node_without_gcc_gets_one_error_line(lone_shell, environment, tmp_path):
    shell = lone_shell.with_env({"PATH": str(environment / "bin"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)})
    output = shell.sh("python", "-c", PROGRAM, code=1, timeout=300)
    assert "lacks gcc" in output.splitlines()[-1]
    assert "Traceback" not in output


def test_node_whose_gcc_lacks_the_c_headers_gets_one_error_line(lone_shell, tmp_path):
    compiler = tmp_path / "cc"
    compiler.write_text('#!/bin/sh\nexec gcc -nostdinc "$@"\n')
    compiler.chmod(0o755)
    shell = lone_shell.with_env({"CC": str(compiler), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)})
    output = shell.sh("python", "-c", PROGRAM, code=1, timeout=300)
    assert "lacks the C library's headers" in output.splitlines()[-1]
    assert "Traceback" not in output


@pytest.mark.parametrize("variable", ["TORCHINDUCTOR_CACHE_DIR", "TRITON_HOME", "TRITON_CACHE_DIR"])
def test_triton_builds_and_launches_a_kernel_without_a_home_directory(lone_shell, tmp_path, variable):
    home, chosen = tmp_path / "home", tmp_path / "chosen"
    home.touch()  # Permissions do not stop root, so a file blocks the path.
    variables = {"HOME": str(home), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor"), variable: str(chosen)}
    lone_shell.with_env(variables).sh("python", "-c", PROGRAM, timeout=300)
    assert list(tmp_path.rglob("*.cubin"))
    assert list(chosen.rglob("cuda_utils*.so"))
