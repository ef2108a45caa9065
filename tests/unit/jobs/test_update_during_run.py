"""Commands that act on a run use that run's copy of the kit, unless the copy is lost or belongs to another user."""

import shutil
import subprocess
import sys

import pytest

from launcher.common import package_copy
from launcher.common.errors import KitError, UsageError
from launcher.jobs.api import Run
from launcher.run import run_code
from tests.support.paths import REPOSITORY
from tests.support.privileges import OTHER_USERS

#: The command line of a stand-in for an earlier version of the kit.
OLD_MAIN = """
import os, pathlib, sys
pathlib.Path(os.environ["CALL_FILE"]).write_text(" ".join(sys.argv[1:]))
print("error: refused", file=sys.stderr)
sys.exit(int(os.environ.get("EXIT_CODE", 0)))
"""


@pytest.fixture
def call(run, tmp_path, monkeypatch):
    """Give the run other code than this process has, and return the file in which that code records its arguments."""
    package = tmp_path / "old" / "launcher"
    package.mkdir(parents=True)
    (package / "__init__.py").touch()
    (package / "__main__.py").write_text(OLD_MAIN)
    with monkeypatch.context() as patch:
        patch.setattr(package_copy, "PACKAGE_DIR", package)
        assert run_code.pin_code(run)
    monkeypatch.setenv("CALL_FILE", str(tmp_path / "call"))
    return tmp_path / "call"


@pytest.mark.parametrize(
    "command", ["cancel", "scale --replicas=3", "move --all", "drill kill-rank", "stacks", "profile"]
)
def test_command_restarts_from_the_runs_copy(run, call, command):
    words = [*command.split(), str(run.path)]
    subprocess.run([sys.executable, "-m", "launcher", *words], cwd=REPOSITORY, check=True, timeout=100)
    assert call.read_text() == " ".join(words)


def test_python_methods_run_their_command_from_the_runs_copy(run, call):
    Run(run).cancel(now=True)
    assert call.read_text() == f"cancel --now {run.path}"
    Run(run).scale(3)
    assert call.read_text() == f"scale --replicas=3 {run.path}"


@pytest.mark.parametrize("error", [KitError, UsageError])
def test_python_method_raises_the_error_of_the_runs_copy(run, call, monkeypatch, error):
    monkeypatch.setenv("EXIT_CODE", str(error.exit_code))
    with pytest.raises(error, match=r"^refused$") as caught:
        Run(run).scale(3)
    assert caught.type is error


def test_current_code_acts_on_a_run_whose_copy_was_purged(run, call):
    shutil.rmtree(run.code_copies)
    assert run_code.find_other_code(run) is None


@pytest.mark.needs(OTHER_USERS)
@pytest.mark.parametrize("foreign", ["run", "copies"])
def test_copy_of_another_user_is_never_executed(run, call, foreign):
    shutil.chown(run.path if foreign == "run" else run.code_copies, "nobody")
    assert run_code.find_other_code(run) is None
