"""Triton on a node without a C compiler."""

PROGRAM = """
import torch
from launcher.train.runtime.device_checks import explain_missing_compiler

with explain_missing_compiler("cuda"):
    torch.compile(torch.sin)(torch.ones(8, device="cuda"))
"""


def test_node_without_gcc_gets_one_error_line(lone_shell, environment, tmp_path):
    shell = lone_shell.with_env({"PATH": str(environment / "bin"), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path)})
    output = shell.sh("python", "-c", PROGRAM, code=1, timeout=300)
    assert "lacks gcc" in output.splitlines()[-1]
    assert "Traceback" not in output
