"""Run the trainer's GPU code on simulated GPUs. See README.md."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from tests.gpu import nvml
from tests.gpu.training import SCENARIOS, STEPS
from tests.support.paths import REPOSITORY


def test_fake_nvml_defines_every_function_that_launcher_calls() -> None:
    sources = "".join(path.read_text() for path in (REPOSITORY / "launcher").rglob("*.py"))
    called = set(re.findall(r"\.(nvml[DEIS]\w+)", sources))
    assert "nvmlInit" in called
    assert not called - vars(nvml).keys(), "tests/gpu/nvml.py lacks them"


@pytest.fixture(scope="module")
def hashes_by_scenario(gpus: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Any:
    """The weight hashes of each training scenario."""
    argv = [sys.executable, "-m", "tests.gpu.training", str(tmp_path_factory.mktemp("gpu"))]
    process = subprocess.run(argv, cwd=REPOSITORY, env=gpus, capture_output=True, text=True, check=False)
    assert not process.returncode, process.stdout[-5000:] + process.stderr[-5000:]
    return json.loads(process.stdout.splitlines()[-1])


@pytest.mark.gpu
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", SCENARIOS)
def test_training_gives_same_weights_on_asynchronous_and_synchronous_simulated_gpus(
    hashes_by_scenario: Any, name: str
) -> None:
    weights = hashes_by_scenario[name]
    assert all(len(hashes) == 1 for hashes in weights.values()), "the replica groups differ"
    assert len(weights) == STEPS * SCENARIOS[name].ranks
    assert weights == hashes_by_scenario[f"{name.partition(',')[0]}, eager"], "a wait is missing"


@pytest.mark.gpu
@pytest.mark.timeout(600)
def test_gpu_only_code_outside_training_loop_passes_on_simulated_gpus(gpus: dict[str, str]) -> None:
    argv = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/gpu/branch_tests.py"]
    env = gpus | {"TFT_DEVICE": "cuda", "CUDA_VISIBLE_DEVICES": "0,1"}
    done = subprocess.run(argv, cwd=REPOSITORY, env=env, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout[-5000:] + done.stderr[-5000:]
