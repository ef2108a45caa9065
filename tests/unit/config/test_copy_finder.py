"""A process of a run imports the user's modules as they were when the run first imported them."""

import os
import shutil
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from launcher.checkpoints.run_files import preserve_run_files
from launcher.run.directory import RunDir
from launcher.run.module_copies import find_edited_files
from tests.support.paths import REPOSITORY
from tests.support.runs import MANIFEST

RANK = """
import inspect, sys
from launcher.config.copy_finder import use_module_copies
use_module_copies(sys.argv[1])
import mine
print(mine.value(), mine.__file__, "lazy" in inspect.getsource(mine.value))
"""
MODULE = "# \xe4\ndef value():\n    from lazy.inner import VALUE\n    return VALUE\n"


@pytest.fixture
def kept(project):
    Path("mine.py").write_text(f"# coding: latin-1\n{MODULE}", encoding="latin-1")
    Path("lazy").mkdir()
    Path("lazy/__init__.py").touch()
    Path("lazy/inner.py").write_text("VALUE = 1")
    run = RunDir(project / "outputs/torchft/tft-50")
    run.create(MANIFEST)
    return run


def start_rank(run):
    env = {**os.environ, "PYTHONPATH": f"{Path.cwd()}:{REPOSITORY}"}
    command = [sys.executable, "-B", "-c", RANK, run.signature]
    return subprocess.run(command, env=env, capture_output=True, text=True, timeout=60, check=True).stdout


EDITS = {
    "edited": (lambda: Path("lazy/inner.py").write_text("VALUE = 2"), ["inner.py"]),
    "syntax error": (lambda: Path("mine.py").write_text("def ("), ["mine.py"]),
    "deleted package": (lambda: shutil.rmtree("lazy"), []),
    "deleted __init__": (lambda: os.remove("lazy/__init__.py"), []),
    "touched": (lambda: Path("mine.py").touch(), []),
}


@pytest.mark.parametrize("edit", EDITS)
def test_restart_imports_the_original_modules_and_reports_the_edit(kept, edit):
    assert find_edited_files(kept, MANIFEST) is None
    first = start_rank(kept)
    change, reported = EDITS[edit]

    change()

    assert start_rank(kept) == first == f"1 {Path('mine.py').absolute()} True\n"
    assert [Path(path).name for path in find_edited_files(kept, MANIFEST)] == reported


def test_copies_are_private_and_survive_a_purge(kept):
    first = start_rank(kept)
    kept.log(0, "out").touch()
    preserve_run_files(kept)
    shutil.rmtree(kept.modules)
    Path("lazy/inner.py").write_text("VALUE = 2")

    preserve_run_files(kept)

    assert start_rank(kept) == first
    assert not any(path.stat().st_mode & 0o077 for path in (kept.modules, *kept.modules.iterdir()))


def test_edit_of_the_script_is_reported(kept):
    kept.python_script.write_text("the original")
    assert find_edited_files(kept, replace(MANIFEST, script="mine.py")) == ["mine.py"]
