"""`pip install .` selects the latest versions that ``pyproject.toml`` allows, which are newer than the locked ones."""

from __future__ import annotations

import shutil
import subprocess
import venv
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.network import host_network
from tests.support.paths import REPOSITORY

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]

TEST_PACKAGES = ("pytest", "pytest-timeout", "moto[s3]", "flask", "flask-cors")


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """The Python of a new environment with the project and its latest dependencies, which take several gigabytes."""
    folder = tmp_path_factory.mktemp("latest")
    source = folder / "source"  # A build leaves files in its source tree.
    shutil.copytree(REPOSITORY, source, symlinks=True, ignore=shutil.ignore_patterns(".*", "outputs", "__pycache__"))
    venv.create(folder / "env", symlinks=True, with_pip=True)
    python = folder / "env" / "bin" / "python"
    with host_network():
        for packages in (["--upgrade", "pip"], ["--no-compile", source, *TEST_PACKAGES]):
            subprocess.run([python, "-m", "pip", "install", "--quiet", *packages], timeout=1800, check=True)
    yield python
    shutil.rmtree(folder)


@pytest.mark.parametrize(
    "tests",
    [
        "e2e/test_local.py::test_local_run_recovers_from_drill_and_saves_on_ctrl_c",
        "e2e/test_local.py::test_pipeline_parallel_weights_are_unaffected_by_killed_rank",
        "train/test_hang_attribution.py",
        "train/gate/test_patches.py",
        "integration/run/test_wandb_run.py::test_resumed_wandb_run_does_not_log_repeated_steps_again",
    ],
)
def test_training_heals_and_is_monitored_with_latest_allowed_versions(python: Path, tests: str) -> None:
    # New versions may warn about deprecations, which the locked environment treats as errors.
    argv = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "filterwarnings=default", f"tests/{tests}"]
    argv += ["-k", "not selects_gpu_of_rank"]  # That test imitates a handler that the CUDA build already has.
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=1500, check=False)
    assert result.returncode == 0, result.stdout + result.stderr
