"""A pytest plugin that logs each test's outcome, and deselects the tests that the log lists as passed.

It is idle unless `LOG_VARIABLE` is set, which ``tests/release_check.py`` does.
"""

from __future__ import annotations

import json
import os
from pathlib import Path

import pytest

LOG_VARIABLE = "RELEASE_CHECK_LOG"
#: Marks a failure in an earlier attempt, which does not count as the test's outcome.
RETRIED = "retried"


def read_entries(log: Path) -> list[list[str]]:
    """Return the pairs of test and outcome. A line that was cut off by an interruption is ignored."""
    lines = log.read_text().rpartition("\n")[0].splitlines() if log.exists() else []
    return [json.loads(line) for line in lines]


def append_outcome(log: Path, test: str, outcome: str) -> None:
    with log.open("a") as file:
        print(json.dumps([test, outcome]), file=file)


def read_outcomes(log: Path) -> dict[str, str]:
    """Return the latest outcome of each test."""
    return {test: outcome for test, outcome in read_entries(log) if outcome != RETRIED}


def passed_tests(log: Path) -> list[str]:
    return [test for test, outcome in read_outcomes(log).items() if outcome == "passed"]


def retried_tests(log: Path) -> list[str]:
    """Return each test once for every earlier attempt in which it failed."""
    return [test for test, outcome in read_entries(log) if outcome == RETRIED]


def prepare_retry(log: Path) -> None:
    """Mark the failed tests as retried, and forget the skipped ones. Either may have been renamed since."""
    failed = [test for test, outcome in read_outcomes(log).items() if outcome == "failed"]
    entries = [[test, RETRIED] for test in retried_tests(log) + failed]
    entries += [[test, "passed"] for test in passed_tests(log)]
    log.write_text("".join(f"{json.dumps(entry)}\n" for entry in entries))


class Deselect:
    """Deselects the tests that have passed."""

    def __init__(self, passed: list[str]) -> None:
        self.passed = passed

    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        passed = set(self.passed)
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in passed])
        items[:] = [item for item in items if item.nodeid not in passed]


class Resume(Deselect):
    """Also writes the log, in pytest's main process."""

    def __init__(self, log: Path) -> None:
        super().__init__(passed_tests(log))
        self._log = log
        self._outcomes: dict[str, str] = {}

    @pytest.hookimpl(optionalhook=True)
    def pytest_configure_node(self, node) -> None:
        node.workerinput["passed"] = self.passed

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        """Log a test once its teardown has run or a phase has failed, so that an interrupted test runs again."""
        if report.failed:
            self._outcomes[report.nodeid] = "failed"
        elif report.skipped or report.when == "call":
            self._outcomes.setdefault(report.nodeid, report.outcome)
        if report.nodeid in self._outcomes and (report.failed or report.when == "teardown"):
            append_outcome(self._log, report.nodeid, self._outcomes[report.nodeid])

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed:
            session.exitstatus = pytest.ExitCode.OK


def pytest_configure(config: pytest.Config) -> None:
    # Remove the variable, because some tests run pytest themselves.
    if log := os.environ.pop(LOG_VARIABLE, ""):
        config.pluginmanager.register(Resume(Path(log)))
    elif passed := getattr(config, "workerinput", {}).get("passed"):
        config.pluginmanager.register(Deselect(passed))
