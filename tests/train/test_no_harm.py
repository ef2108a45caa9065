"""What a script has saved is never worse with the hooks than without them. `no_harm.py` says how that is tried."""

from __future__ import annotations

import subprocess
import sys

import pytest

from tests.conftest import REPOSITORY


def try_scripts(first: int, count: int, *flags: str) -> None:
    words = [sys.executable, "tests/train/no_harm.py", "--seed", str(first), "--scripts", str(count), *flags]
    done = subprocess.run(words, cwd=REPOSITORY, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr


@pytest.mark.timeout(1200)
@pytest.mark.parametrize("first", range(1, 201, 50))
def test_random_scripts_lose_nothing(first: int) -> None:
    try_scripts(first, 50)


@pytest.mark.timeout(1200)
def test_observing_hooks_make_no_difference() -> None:
    try_scripts(1, 15, "--hooks", "observe")


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("ranks", ["1", "2"])
def test_observing_hooks_make_no_difference_in_hundreds_of_scripts(ranks: str) -> None:
    try_scripts(1000, 250, "--hooks", "observe", "--ranks", ranks)


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("first", range(1000, 6000, 500))
def test_thousands_of_random_scripts_lose_nothing(first: int) -> None:
    try_scripts(first, 500)


@pytest.mark.release
@pytest.mark.timeout(7200)
@pytest.mark.parametrize("first", range(1000, 2000, 500))
def test_two_ranks_lose_nothing(first: int) -> None:
    try_scripts(first, 500, "--ranks", "2")
