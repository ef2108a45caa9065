"""The test tree mirrors `launcher/`, and test modules share code only through helper modules."""

from __future__ import annotations

import ast
from pathlib import Path

import pytest

from tests.support.paths import REPOSITORY

TESTS = REPOSITORY / "tests"
#: The directories that mirror a package, and that package.
MIRRORS = {"unit": "launcher", "integration": "launcher", "train": "launcher/train"}
#: Tests of the documents, scripts and packaging, which have no module.
REPOSITORY_TESTS = TESTS / "unit" / "repository"
#: Files that test a feature of several modules, and are named after the feature. Keep the list sorted.
FEATURE_TESTS = {
    "integration/extras/hooks/test_interrupted_saves.py",
    "integration/extras/hooks/test_no_harm.py",
    "integration/extras/hooks/test_replaced_functions.py",
    "integration/test_gpu_check.py",
    "integration/test_wandb_offline.py",
    "train/membership/test_slow_heals.py",
    "train/membership/test_split_commit.py",
    "train/test_data_phases.py",
    "train/test_float8_weights.py",
    "train/test_hang_attribution.py",
    "train/test_kills_in_a_step.py",
    "train/test_parallelism.py",
    "train/test_published_weights.py",
    "train/test_token_files.py",
    "unit/guardian/test_heal_grace.py",
    "unit/jobs/test_runs_of_other_users.py",
    "unit/monitor/test_batch_schedules.py",
    "unit/monitor/test_own_command_wording.py",
    "unit/monitor/test_recorded_failures.py",
    "unit/monitor/test_stalls_of_other_programs.py",
    "unit/monitor/test_status_and_logs.py",
    "unit/node/test_oom_attribution.py",
    "unit/preflight/test_resume_chains.py",
    "unit/test_production_clusters.py",
}


def mirrored_test_files() -> dict[str, Path]:
    """Map each test file below `MIRRORS` to the module or package that its path names, without a suffix."""
    return {
        str(path.relative_to(TESTS)): REPOSITORY.joinpath(
            package, path.parent.relative_to(TESTS / tier), path.stem.removeprefix("test_")
        )
        for tier, package in MIRRORS.items()
        for path in (TESTS / tier).rglob("test_*.py")
        if not path.is_relative_to(REPOSITORY_TESTS)
    }


def is_package(path: Path) -> bool:
    return (path / "__init__.py").is_file()


def imported_test_modules(source: str) -> list[str]:
    """Return the test modules and conftest files that ``source`` imports."""
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import):
            names += [alias.name for alias in node.names]
        elif isinstance(node, ast.ImportFrom):
            module = ".".join(filter(None, ["tests" if node.level else None, node.module]))
            names += [f"{module}.{alias.name}" for alias in node.names]

    return [
        name
        for name in names
        if name.startswith("tests.") and any(part == "conftest" or part.startswith("test_") for part in name.split("."))
    ]


def test_test_directories_mirror_packages() -> None:
    misplaced = [name for name, subject in mirrored_test_files().items() if not is_package(subject.parent)]
    assert not misplaced, "move these files to a directory that mirrors a package"


def test_every_test_directory_has_an_init_file() -> None:
    """Without ``__init__.py``, pytest cannot import two test files that have the same name."""
    assert not {path.parent for path in TESTS.rglob("test_*.py") if not is_package(path.parent)}


def test_test_files_are_named_after_a_module_or_a_listed_feature() -> None:
    without_module = {
        name
        for name, subject in mirrored_test_files().items()
        if not (subject.with_suffix(".py").is_file() or is_package(subject))
    }
    assert not without_module - FEATURE_TESTS, "name these files after their module, or add them to FEATURE_TESTS"
    assert not FEATURE_TESTS - without_module, "remove these files from FEATURE_TESTS"


def test_no_file_imports_a_test_module_or_conftest() -> None:
    paths = [*TESTS.rglob("*.py"), *(REPOSITORY / "benchmarks").rglob("*.py")]
    imports = [
        f"{path.relative_to(REPOSITORY)}: {name}" for path in paths for name in imported_test_modules(path.read_text())
    ]
    assert not imports, "move these helpers to tests/support/"


@pytest.mark.parametrize(
    "source",
    [
        "import tests.unit.test_cli",
        "from tests.unit import test_cli",
        "from tests.unit.test_cli import helper",
        "from tests.conftest import helper",
        "from . import conftest",
        "def helper():\n    from .test_cli import other",
    ],
)
def test_check_for_imports_of_test_modules_detects_each_form_of_import(source: str) -> None:
    assert imported_test_modules(source)
