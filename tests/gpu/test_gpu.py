"""The trainer's code for GPUs, on a simulated one: see README.md."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from typing import Any

import pytest

from tests.gpu import nvml
from tests.gpu.training import STEPS, WAYS
from tests.support.paths import REPOSITORY


def test_nvidias_library_has_all_that_the_kit_asks() -> None:
    sources = "".join(path.read_text() for path in (REPOSITORY / "launcher").rglob("*.py"))
    asked = set(re.findall(r"\.(nvml[DEIS]\w+)", sources))
    assert "nvmlInit" in asked
    assert not asked - vars(nvml).keys(), "tests/gpu/nvml.py lacks them"


@pytest.fixture(scope="module")
def learnt(gpus: dict[str, str], tmp_path_factory: pytest.TempPathFactory) -> Any:
    """What each way of training has learnt."""
    trains = [sys.executable, "-m", "tests.gpu.training", str(tmp_path_factory.mktemp("gpu"))]
    done = subprocess.run(trains, cwd=REPOSITORY, env=gpus, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout[-5000:] + done.stderr[-5000:]
    return json.loads(done.stdout.splitlines()[-1])


@pytest.mark.gpu
@pytest.mark.timeout(600)
@pytest.mark.parametrize("name", WAYS)
def test_the_weights_are_those_of_a_gpu_that_does_everything_at_once(learnt: Any, name: str) -> None:
    weights = learnt[name]
    assert all(len(hashes) == 1 for hashes in weights.values()), "the replica groups differ"
    assert len(weights) == STEPS * WAYS[name].ranks
    assert weights == learnt[f"{name.partition(',')[0]}, eager"], "a wait is missing"


@pytest.mark.gpu
@pytest.mark.timeout(600)
def test_the_branches_outside_training_work_on_a_gpu(gpus: dict[str, str]) -> None:
    argv = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "tests/gpu/branch_tests.py"]
    env = gpus | {"TFT_DEVICE": "cuda", "CUDA_VISIBLE_DEVICES": "0,1"}
    done = subprocess.run(argv, cwd=REPOSITORY, env=env, capture_output=True, text=True, check=False)
    assert not done.returncode, done.stdout[-5000:] + done.stderr[-5000:]
