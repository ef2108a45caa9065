"""Run the parts of `launcher gpu-check` that need no values."""

from __future__ import annotations

import re

import pytest

from tests.support.workspace import Workspace


@pytest.mark.timeout(1800)
@pytest.mark.parametrize(("checks", "stress_tests"), [("health,exchange", 2), ("averages", 1)])
def test_stress_tests_abort_and_reconnect_real_nccl(shell: Workspace, checks: str, stress_tests: int) -> None:
    options = "--cluster=local", "--small", "--patience=2", f"--only={checks}"
    output = shell.sh("python", "-m", "launcher", "gpu-check", *options, timeout=900)
    print(output)
    assert output.count("After 3 aborts") >= stress_tests


#: Every process of the check imports this module. cuDNN has no stub.
WITHOUT_CUDNN = """
import pynvml
import torch
torch._C._set_sdp_use_cudnn(False)
torch._C._set_sdp_use_cudnn = lambda enabled: None
"""


@pytest.mark.timeout(1800)
def test_speed_check_compiles_the_full_model_and_reports_each_variant(lone_shell, tmp_path):
    (tmp_path / "sitecustomize.py").write_text(WITHOUT_CUDNN)
    shell = lone_shell.with_env({"PYTHONPATH": f"{tmp_path}:{lone_shell.env['PYTHONPATH']}"})
    output = shell.sh(
        "python", "-m", "launcher", "gpu-check", "--cluster=local", "--patience=4", "--only=memory", timeout=1500
    )
    print(output)
    reference, default, deterministic = map(int, re.findall(r"\| \d+% \| (\d+) of", output))
    assert 40 < reference < default == deterministic < 76
    assert output.count("match the eager model's in all 291 weights") == 2
