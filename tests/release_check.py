"""Run every test suite and the soak on one version of the kit, and record the results: ``make release-check``.

``tests/release_record.json`` has each suite's commit and counts, and names every test that needed a retry. A second run
skips the suites and tests that have passed, unless the kit has changed since. It does not repeat them after a change to
the tests or the documents. ``tests/release_progress/`` lists the outcomes of unfinished suites. Commit it to continue
in another clone.
"""

from __future__ import annotations

import argparse
import hashlib
import json
import os
import re
import shutil
import signal
import subprocess
import sys
from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path

from tests.support import resumable
from tests.support.paths import REPOSITORY

#: What users run. A change to one of these paths invalidates all results.
PRODUCT = ("launcher", "slurm", "configs", "requirements.lock", "llama3.1-8b-pretraining*.sh")
VERSION_FILE = "launcher/__init__.py"
SOAK = (sys.executable, "benchmarks/soak.py", "--count=100", "--every=1.5", "--patience=2")
MAKE_TARGETS = ("test", "test-gpu", "demo", "test-nfs", "test-recipes", "test-cuda", "test-release")
SUITES = {
    **{name: ("make", name) for name in MAKE_TARGETS},
    **{f"test-slurm-{name}": ("make", "test-slurm", f"RELEASES={name}") for name in ("trixie", "sid")},
    "soak": (*SOAK, f"--keep={os.cpu_count()} cores"),
    "soak-diloco": (sys.executable, "benchmarks/soak_diloco.py", f"--keep={os.cpu_count()} cores"),
}
REQUIRED_PROGRAMS = ("bindfs", "debootstrap")
SUITE_TIMEOUT_SECONDS = 12 * 3600
#: How long an interrupted suite may take to stop its clusters.
STOP_TIMEOUT_SECONDS = 300
#: The name of a failure outside of any test, such as in lint or the soak.
SUITE_COMMAND = "(the suite's command)"
OUTCOMES = ("passed", "failed", "skipped")


def git(clone: Path, *arguments: str) -> str:
    return subprocess.check_output(["git", *arguments], cwd=clone, text=True, timeout=60).strip()


def product_version(clone: Path) -> str:
    """Return a hash of the files in `PRODUCT`, or exit if they have uncommitted changes.

    The hash ignores the version number, so that the number can stay unchanged until the check has passed.
    """
    if changes := git(clone, "status", "--short", "--", *PRODUCT):
        sys.exit(f"error: a release check covers only committed code; commit or revert these changes:\n{changes}")
    files = git(clone, "ls-files", "--stage", "--", *PRODUCT, f":!{VERSION_FILE}")
    unversioned = re.sub(r'(?m)^__version__ = "[\d.]+"', "", (clone / VERSION_FILE).read_text())
    return hashlib.sha256((files + unversioned).encode()).hexdigest()[:12]


def run_suite(clone: Path, argv: Sequence[str], log: Path) -> dict[str, object]:
    """Run a suite, and return its result. A command without tests, or a failure outside of them, counts as one."""
    log.parent.mkdir(parents=True, exist_ok=True)
    resumable.prepare_retry(log)
    env = {**os.environ, resumable.LOG_VARIABLE: str(log)}
    # In its own process group, so that an interrupt reaches all of its processes exactly once.
    with subprocess.Popen(argv, cwd=clone, env=env, stdin=subprocess.DEVNULL, process_group=0) as suite:
        try:
            suite.wait(SUITE_TIMEOUT_SECONDS)
        except (KeyboardInterrupt, subprocess.TimeoutExpired):
            os.killpg(suite.pid, signal.SIGINT)
            try:
                suite.wait(STOP_TIMEOUT_SECONDS)
            except subprocess.TimeoutExpired:
                os.killpg(suite.pid, signal.SIGKILL)
            raise

    outcomes = resumable.read_outcomes(log)
    if suite.returncode and "failed" not in outcomes.values():
        resumable.append_outcome(log, SUITE_COMMAND, "failed")
    elif not outcomes:
        resumable.append_outcome(log, SUITE_COMMAND, "passed")
    counts = Counter(resumable.read_outcomes(log).values())
    return {outcome: counts[outcome] for outcome in OUTCOMES} | {"retried": resumable.retried_tests(log)}


def remove_log(clone: Path, log: Path) -> None:
    """Delete a log, from git's index too, because several tests read every tracked file."""
    git(clone, "rm", "--cached", "--force", "--ignore-unmatch", "--", str(log))
    log.unlink()


def has_passed(result: Mapping[str, object] | None) -> bool:
    return result is not None and bool(result["passed"]) and not result["failed"]


def format_result(result: Mapping[str, object] | None) -> str:
    if result is None:
        return "not run"
    counts = ", ".join(f"{result[outcome]} {outcome}" for outcome in OUTCOMES)
    retries = "".join(f"\n  retried after a failure: {test}" for test in result["retried"])
    return f"{counts} at {result['commit']}{retries}"


def check(clone: Path, suites: Mapping[str, Sequence[str]], selected: Sequence[str]) -> bool:
    """Run the ``selected`` suites that have not passed yet, print the record, and return True if all have passed."""
    version = product_version(clone)
    path = clone / "tests" / "release_record.json"
    record = json.loads(path.read_text()) if path.exists() else {}
    results = record["suites"] if record.get("version") == version else {}
    progress = clone / "tests" / "release_progress"
    for outdated in set(progress.glob("*.jsonl")) - set(progress.glob(f"*.{version}.jsonl")):
        remove_log(clone, outdated)

    for name in selected:
        if has_passed(results.get(name)):
            continue
        print(f"== {name}", flush=True)
        commit = git(clone, "rev-parse", "--short=8", "HEAD")
        log = progress / f"{name}.{version}.jsonl"
        result = run_suite(clone, suites[name], log)
        if product_version(clone) != version:
            sys.exit(f"error: the kit changed while {name} ran; run `make release-check` again")
        results[name] = {"commit": commit, **result}
        path.write_text(json.dumps({"version": version, "suites": results}, indent=1) + "\n")
        if has_passed(results[name]):
            remove_log(clone, log)

    for name in suites:
        print(f"{name:<18} {format_result(results.get(name))}")
    missing = [name for name in suites if not has_passed(results.get(name))]
    print(f"not ready for a release; still to pass: {', '.join(missing)}" if missing else "ready for a release")
    return not missing


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("suites", nargs="*", metavar="SUITE", help=f"run only some of {', '.join(SUITES)}")
    selected = parser.parse_args().suites
    if unknown := set(selected) - set(SUITES):
        parser.error(f"unknown suites: {', '.join(sorted(unknown))}. Choose from {', '.join(SUITES)}")
    if os.geteuid() != 0:
        parser.error("run the release check as root, because the tests that start Slurm would be skipped")
    if missing := [program for program in REQUIRED_PROGRAMS if not shutil.which(program)]:
        parser.error(f"the release check needs more programs: run `apt-get install {' '.join(missing)}`")

    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.default_int_handler)
    try:
        sys.exit(0 if check(REPOSITORY, SUITES, selected or list(SUITES)) else 1)
    except (KeyboardInterrupt, subprocess.TimeoutExpired) as error:
        sys.exit(f"{str(error) or 'interrupted'}; run `make release-check` again to continue")


if __name__ == "__main__":
    main()
