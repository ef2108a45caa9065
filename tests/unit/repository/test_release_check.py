"""Tests of `make release-check`, with small suites in a temporary clone."""

import json
import subprocess
import sys

import pytest

from tests import release_check
from tests.support.paths import REPOSITORY

SAMPLE_TESTS = """
from pathlib import Path
import pytest

@pytest.fixture(autouse=True)
def log_start(request):
    with open("started", "a") as log:
        print(request.node.name, file=log)

def test_good(): pass

def test_skipped(): pytest.skip("needs hardware")

def test_last():
    if Path("interrupt").exists():
        raise KeyboardInterrupt
    assert not Path("break").exists()
"""


class Clone:
    def __init__(self, path):
        self.path = path
        for folder in ("launcher", "tests"):
            (path / folder).mkdir()
        (path / "test_sample.py").write_text(SAMPLE_TESTS)
        release_check.git(path, "init", "--quiet")
        self.commit("launcher/__init__.py", '__version__ = "1.0.0"\n')

    def commit(self, name, text):
        (self.path / name).write_text(text)
        release_check.git(self.path, "add", name)
        release_check.git(self.path, "-c", "user.name=Test", "-c", "user.email=test@example.com", "commit", "-m", name)

    def check(self, *pytest_flags):
        """Run both suites, and return the verdict and the tests that started."""
        (self.path / "started").write_text("")
        argv = [sys.executable, "-m", "pytest", "-p", "tests.support.resumable", *pytest_flags, "test_sample.py"]
        is_ready = release_check.check(self.path, {"tests": argv, "soak": ["true"]}, ["tests", "soak"])
        return is_ready, (self.path / "started").read_text().split()

    def result(self, suite):
        return json.loads((self.path / "tests" / "release_record.json").read_text())["suites"][suite]

    def counts(self, suite):
        result = self.result(suite)
        assert result["commit"] in release_check.git(self.path, "rev-list", "HEAD")
        return result["passed"], result["failed"], result["skipped"]


@pytest.fixture
def clone(tmp_path, monkeypatch):
    monkeypatch.setenv("PYTHONPATH", str(REPOSITORY))
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    return Clone(tmp_path)


@pytest.mark.parametrize(
    ("problem", "flags"), [("break", []), ("interrupt", []), ("break", ["-p", "xdist.plugin", "--numprocesses=1"])]
)
def test_second_release_check_runs_only_the_tests_that_have_not_passed(clone, problem, flags):
    (clone.path / problem).touch()
    assert clone.check(*flags) == (False, ["test_good", "test_skipped", "test_last"])
    assert (clone.counts("tests"), clone.counts("soak")) == ((1, 1, 1), (1, 0, 0))

    (clone.path / problem).unlink()
    assert clone.check(*flags) == (True, ["test_skipped", "test_last"])
    assert clone.counts("tests") == (2, 0, 1)
    failed = "test_sample.py::test_last" if problem == "break" else release_check.SUITE_COMMAND
    assert (clone.result("tests")["retried"], clone.result("soak")["retried"]) == ([failed], [])


def test_release_record_shows_each_retry_of_a_suite_without_tests(clone, capfd):
    for command in ("false", "false", "true"):
        capfd.readouterr()
        release_check.check(clone.path, {"soak": [command]}, ["soak"])
    assert clone.counts("soak") == (1, 0, 0)
    assert capfd.readouterr().out.count(f"retried after a failure: {release_check.SUITE_COMMAND}") == 2


def test_release_check_keeps_only_the_progress_of_unfinished_suites_on_the_current_version(clone):
    progress = clone.path / "tests" / "release_progress"
    (clone.path / "break").touch()
    clone.check()
    clone.commit("launcher/__main__.py", "code")
    assert clone.check() == (False, ["test_good", "test_skipped", "test_last"])
    assert [log.name for log in progress.iterdir()] == [f"tests.{release_check.product_version(clone.path)}.jsonl"]

    release_check.git(clone.path, "add", str(progress))
    (clone.path / "break").unlink()
    clone.check()
    assert not list(progress.iterdir())
    assert not release_check.git(clone.path, "ls-files", "--deleted")


def test_release_check_starts_over_only_if_the_kit_has_changed(clone):
    assert clone.check()[0]
    clone.commit("README.md", "text")
    clone.commit("launcher/__init__.py", '__version__ = "1.1.0"\n')
    assert clone.check() == (True, [])
    for name in ("launcher/__init__.py", "launcher/__main__.py"):
        clone.commit(name, "code")
        assert clone.check() == (True, ["test_good", "test_skipped", "test_last"])


def test_release_check_rejects_uncommitted_code(clone):
    (clone.path / "launcher" / "new.py").touch()
    with pytest.raises(SystemExit, match=r"launcher/new\.py"):
        clone.check()


def test_release_is_not_ready_while_a_suite_has_failed_or_not_run(clone, capfd):
    suites = {"good": ["true"], "bad": ["false"]}
    assert not release_check.check(clone.path, suites, ["good"])
    assert "not run" in capfd.readouterr().out
    assert not release_check.check(clone.path, suites, ["bad"])
    assert clone.counts("bad") == (0, 1, 0)


def test_release_check_covers_every_test_target_of_the_makefile():
    targets = subprocess.check_output(["grep", "-oE", "^test[a-z-]*:", REPOSITORY / "Makefile"], text=True, timeout=60)
    covered = {f"{argv[1]}:" for argv in release_check.SUITES.values()}
    assert set(targets.split()) - covered == {"test-package:"}
