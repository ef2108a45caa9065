"""`pip install .` selects the latest versions that ``pyproject.toml`` allows, which are newer than the locked ones."""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.network import host_network
from tests.support.paths import REPOSITORY
from tests.support.privileges import skip_for_lack_of

pytestmark = [pytest.mark.release, pytest.mark.timeout(3600)]

LATEST_PYTHON = "python3.15"
TEST_PACKAGES = ("pytest", "pytest-timeout", "moto[s3]", "flask", "flask-cors")


def install(folder: Path, base_python: str, project: str, *extras: str) -> Path:
    """Return the Python of a new environment with a project and its latest dependencies (several gigabytes)."""
    source = folder / "source"  # A build leaves files in its source tree.
    shutil.copytree(REPOSITORY, source, symlinks=True, ignore=shutil.ignore_patterns(".*", "outputs", "__pycache__"))
    subprocess.run([base_python, "-m", "venv", folder / "env"], timeout=300, check=True)
    python = folder / "env" / "bin" / "python"
    with host_network():
        for packages in (["--upgrade", "pip"], ["--no-compile", source / project, *TEST_PACKAGES, *extras]):
            subprocess.run([python, "-m", "pip", "install", "--quiet", *packages], timeout=1800, check=True)
    return python


def run_tests(python: Path, tests: str) -> None:
    # New versions may warn about deprecations, which the locked environment treats as errors.
    argv = [python, "-m", "pytest", "-q", "-p", "no:cacheprovider", "-o", "filterwarnings=default", f"tests/{tests}"]
    argv += ["-k", "not selects_gpu_of_rank"]  # That test imitates a handler that the CUDA build already has.
    result = subprocess.run(argv, cwd=REPOSITORY, capture_output=True, text=True, timeout=1500, check=False)
    assert result.returncode == 0, result.stdout + result.stderr


@pytest.fixture(scope="module")
def python(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    folder = tmp_path_factory.mktemp("latest")
    yield install(folder, sys.executable, ".")
    shutil.rmtree(folder)


@pytest.fixture(scope="module")
def latest_python(tmp_path_factory):
    """The latest Python, with the kit's control package and a user's packages. torchft has no wheel for it."""
    if not shutil.which(LATEST_PYTHON):
        skip_for_lack_of(f"{LATEST_PYTHON} in PATH")
    folder = tmp_path_factory.mktemp("control")
    packages = "torch", "transformers", "accelerate", "wandb", "wandb-workspaces"
    yield install(folder, LATEST_PYTHON, "control", *packages, "tyro")  # tests/conftest.py patches tyro.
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
    run_tests(python, tests)


@pytest.mark.parametrize(
    "tests",
    [
        "e2e/test_command.py::test_unmodified_user_script_recovers_from_killed_stopped_and_hung_ranks",
        "e2e/test_command.py::test_cancel_makes_all_ranks_of_user_command_save_after_same_step",
        "integration/extras/hooks/test_interrupted_saves.py",
        "integration/extras/hooks/test_resume_guard.py",
        "integration/extras/hooks/test_saved_files.py",
        "integration/extras/hooks/test_step_counter.py",
    ],
)
def test_own_command_recovers_on_latest_python(latest_python, tests):
    run_tests(latest_python, tests)
