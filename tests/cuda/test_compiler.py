"""Triton with and without a C compiler."""

PROGRAM = """
import torch
from launcher.train.runtime.device_checks import explain_missing_compiler

with explain_missing_compiler("cuda"):
    torch.compile(torch.sin)(torch.ones(8, device="cuda"))
"""


def test_node_without_gcc_gets_one_error_line(lone_shell, environment, tmp_path):
    shell = lone_shell.with_env(
        {"PATH": str(environment / "bin"), "TRITON_HOME": str(tmp_path), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}
    )
    output = shell.sh("python", "-c", PROGRAM, code=1, timeout=300)
    assert "lacks gcc" in output.splitlines()[-1]
    assert "Traceback" not in output


def test_triton_builds_and_launches_a_kernel(lone_shell, tmp_path):
    lone_shell.with_env({"TORCHINDUCTOR_CACHE_DIR": str(tmp_path)}).sh("python", "-c", PROGRAM, timeout=300)
    assert list(tmp_path.rglob("*.cubin"))
